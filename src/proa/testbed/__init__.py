"""Test machines, and the trial of an update on one."""
