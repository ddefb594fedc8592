"""The commands that make images of a release."""
