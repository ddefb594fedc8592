"""Support for the machines and rollouts of earlier releases.

The rules in ``updates`` call these modules by name, and know nothing else about earlier releases:

* ``unsigned``: machines that cannot sign their reports. They also never unstage a version, do
  not report their trial, and check for updates at a fixed interval.
* ``downgrades``: enrolled machines that downgrade to such a release.
* ``lock_proofs``: machines that sign their reports, but not their FleetLock requests.
* ``unreported_variant``: machines that do not report their variant.
* ``unreported_health``: machines that do not report their health.
* ``old_rollouts``: rollouts that an earlier server has stored.
"""
