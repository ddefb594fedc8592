"""This machine's part in its fleet: the private network, and what applications do through it.

All of it follows from the fleet's map (:mod:`proa.wire.fleet_map`).

    store      keep the map on the disk
    effects    make the machine match the map
"""

MAP = "/var/lib/proa/fleet-map.json"
