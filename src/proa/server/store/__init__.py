"""The server's database: SQLite or PostgreSQL.

``database`` opens it, ``tables`` declares it, and ``migrations`` upgrades it. The other modules
have the queries. They take a connection from ``Store.read`` or ``Store.write``.
"""
