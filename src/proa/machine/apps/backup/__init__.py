"""Back up applications with restic, restore them, and prove that they can be restored.

``source`` freezes the data, and ``save`` lets restic read it at its usual paths, with a manifest.
Images that no registry has, and dumps where a snapshot is too costly, are *parts* of their own. The
main one of restic's snapshots comes last and names its parts, so a backup exists only if all of it
has succeeded. ``catalog`` lists them.

``restore`` replaces the data with a backup, and ``drill`` restores one into an isolated copy. Only
a restore holds the machine's lock while it waits for the repository.

``access`` decides which password and login a repository gets.
"""
