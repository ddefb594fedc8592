"""The commands that set up this computer."""
