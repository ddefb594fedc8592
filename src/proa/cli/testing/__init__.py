"""The commands for test machines, tours and tests."""
