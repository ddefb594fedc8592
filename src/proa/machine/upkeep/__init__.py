"""What a machine does every minute, in one short run (proa-upkeep.service).

``main`` runs these steps in order, and ``background`` their slow work (proa-upkeep@.service):

    memory         keep a leak inside its container, as ``memory_plan`` decides
    kills          record what was killed for lack of memory
    figures        record disk, memory, processor, and the counts of ``figures_requests``
    reserve        keep space for a full disk
    disk           measure the disks; ``disk_rules`` and ``disk_forecast`` decide, ``disk_state``
                   remembers, and ``disk_scan`` finds out what takes the space
    fleet          fetch the fleet's map from other machines
    jobs           start the scheduled jobs that are due
    applications   start the work on snapshots and certificates, and ``hung_services``
    first_machine  tell the webhook if the first machine is down
    report         let the update server know what has changed

After a boot:

    effects        make the machine match the fleet's map (proa-fleet.service), also when another
                   machine announces a change (proa-fleet-news@.service)
    takeover       ask the other machines whether applications have moved, before these start

When space is short:

    disk_cleanup   give up caches, images and snapshots
    builder_cache  delete the autopilot's caches
    lender         lend the reserve; ``reserve_main`` is its program (proa-reserve.service)
"""
