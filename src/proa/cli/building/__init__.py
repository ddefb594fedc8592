"""The commands that build a release."""
