"""The HTTP routes. They call ``fleet`` and ``cluster``, and never the database."""
