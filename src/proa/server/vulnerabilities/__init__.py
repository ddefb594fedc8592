"""Which vulnerabilities a release has and fixes, from Debian's security tracker and changelogs.

``tracker`` loads the data, ``findings`` applies it to packages, ``fixes`` compares two releases,
and ``audit`` summarizes a fleet.
"""
