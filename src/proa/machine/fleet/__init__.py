"""This machine's part in its fleet: the private network, and what applications do through it.

All of it follows from the fleet's map (:mod:`proa.wire.fleet_map`).

    store      keep the map on the disk
    exchange   send it to other machines (proa-fleet-map.socket), fetch theirs, and announce
               changes (proa-fleet-news@.service)
    trigger    start ``upkeep/effects.py``, which makes the machine match the map
    wireguard  the private network's interface, with its ``keys``; ``netlink`` changes its peers
    links      notice machines that are up, but do not answer in the private network

For ``apps/sharing.py``, ``share_routes`` decides where connections to shared ports go, and
``share_rules`` writes that for nftables.
"""

MAP = "/var/lib/proa/fleet-map.json"
APPLIED = "/run/proa/fleet-applied"
"""Identifies the last map with which all effects have succeeded."""
SOCKETS = ("proa-fleet-map.socket", "proa-fleet-news.socket")
SHARES = "/run/proa/shares.json"
"""Exists while this machine has rules for shared ports, and describes them."""
LINKS = "/run/proa/broken-links.json"
KEY = "/var/lib/proa/wireguard/private.key"
HAS_CONNECTED = "/var/lib/proa/fleet-connected"
"""Exists once another machine has sent its map."""
NETDEV = "/etc/systemd/network/50-proa-private.netdev"
"""Exists while this machine is in the private network."""
NETWORK = "/etc/systemd/network/50-proa-private.network"
