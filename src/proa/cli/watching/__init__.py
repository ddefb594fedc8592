"""The commands that watch a fleet."""
