"""The commands that run applications."""
