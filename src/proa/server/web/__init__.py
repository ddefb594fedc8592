"""The HTTP routes. They call ``updates`` and ``cluster``, and never the database.

``proxies`` decides which reverse proxies are trusted. ``earlier_clients`` hides new values from
older clients, and ``client/results.py`` reads those of a later server.
"""
