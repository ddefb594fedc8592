"""The commands that sign and publish a release."""
