"""Observe the condition of this machine. ``wire.health`` compares two conditions."""
