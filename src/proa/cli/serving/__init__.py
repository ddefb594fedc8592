"""The commands that run the update server."""
