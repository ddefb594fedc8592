"""Clusters: ``joining`` lets machines join, ``authority`` signs their certificates, and ``admin``
has the operations of commands and the API."""
