"""The commands to start with: from a test machine or a rented server to an application."""
