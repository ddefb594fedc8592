"""Take part in a cluster: join it, run or use etcd, and show its state.

``joining`` gets this machine's certificate, ``members`` runs and checks etcd, and ``etcd`` is a
client for it. ``agent`` (proa-cluster.service) runs the ``tasks`` on every machine of a cluster.

    members     which machine becomes a member
    group       when a machine applies its group's configuration; ``attempt`` tries it
    activity    what a push waits for, together with ``cloudconfig/started.py``
    pushing     when a group's configuration is encrypted
    app_trial   what a declared application means for a push
    app_images  what the machines share about new images
    app_health  which applications a reboot would leave without a healthy copy
    overview    what a fleet's workstation needs to know about the cluster
    summary     what the cluster reports to the update server
    upgrade     prepare etcd's data for a new version (proa-etcd-data.service)

``share_outages`` finds the applications that lack a shared port because of another machine.
etcd's settings are in ``system/etcd_settings.py``.
"""
