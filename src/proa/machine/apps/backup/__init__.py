"""Back up applications with restic, and restore them.

A backup is one snapshot with the files and a manifest. Each database dump and the local images are
streamed into a snapshot of their own, a *part*. The main snapshot comes last and names its parts,
so a backup exists only if all of it has succeeded.
"""
