"""Take part in a cluster: join it, run or use etcd, and show its state.

``joining`` gets this machine's certificate, ``members`` runs and checks etcd, and ``etcd`` is a
client for it. ``agent`` is the service that runs the ``tasks`` on every machine of a cluster.
"""
