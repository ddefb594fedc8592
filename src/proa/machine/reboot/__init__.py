"""Decide when the machine reboots.

Every reboot goes through these modules:

    manager      schedule a reboot, and begin it
    service      wait, record the machine's condition, and run the hooks (proa-reboot.service)
    gates        what a staged update waits for; ``proactl status`` and update checks report it
    turns        which machines of a cluster may reboot now
    blocks       when a failed version blocks a group
    quiet        update without a full reboot (proa-quiet.service, proa-quiet-volumes.service and
                 proa-quiet-end.service)
    app_updates  deploy new images in the reboot window (proa-app-updates.service)
"""
