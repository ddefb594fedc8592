"""Send a Compose application to machines."""
