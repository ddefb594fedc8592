"""The programs of the update server that runs on a first machine.

A release with ``update_server = true`` contains this package and what it imports, and nothing else
of the workstation's code. os/server has the units.
"""
