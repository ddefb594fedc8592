"""Clusters: ``joining`` lets machines join, ``authority`` signs their certificates, and ``reports``
receives their state. ``admin`` and ``state`` have the operations of commands and the API."""
