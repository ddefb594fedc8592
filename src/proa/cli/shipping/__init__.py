"""The commands that ship a release to a fleet."""
