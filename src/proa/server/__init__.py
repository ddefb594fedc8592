"""The update server: it decides which release to offer to each machine, and when.

``run`` starts it. The routes in ``web`` call ``fleet`` and ``cluster``, which use ``store``.
``operations`` lists what commands and the API can do, ``model`` has the records that all of them
share, and ``catalogue`` reads the published releases.
"""
