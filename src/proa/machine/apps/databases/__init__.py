"""What Proa knows about particular databases. Snapshots need none of it.

It dumps a server where a snapshot would take too long or does not fit, loads a dump into a new
server, and checks the databases of a restore drill.
"""
