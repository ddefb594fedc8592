"""A fleet whose first machine runs the update server and the autopilot."""
