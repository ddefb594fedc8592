"""Connect to machines with the user's own ssh, copy files, and give machines tasks."""
