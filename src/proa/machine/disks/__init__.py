"""Mirror and encrypt the disks of the system.

Each disk of a mirror has all partitions. md mirrors ROOT. Programs change the slots and the ESP of
one disk, the *source*, and ``sync`` copies them to the other one. A stamp on each disk says which
copy it has, so that ``start`` notices a boot from an outdated disk.
docs/decisions/0037-system-disks.md has the reasons.

``choose`` decides which disk wins if they differ. ``main`` runs ``sync`` for proa-mirror.service.
"""
