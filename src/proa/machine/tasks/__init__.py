"""Perform the tasks of :mod:`proa.wire.tasks`, which a workstation sends over SSH.

    main           read one task, and print its result (/usr/lib/proa/task)
    state          what the machine has and runs
    settings       the fleet's settings, and the files that they become
    cloud_config   the trial of a new cloud-config
    enrolment      the first contact with the update server
    network        join the fleet's private network, and merge its map
    cluster        join and leave the fleet's cluster, and change its members
    apps           what a fleet's deployments need besides ``machine.apps``
    first_machine  the files and units of the update server and the autopilot
    webhooks       the test message to a new webhook, and the messages about the first machine

A machine of an earlier release runs the workstation's copy of this package, with the modules that
it imports. So these modules use only files, units and programs that every release since 0.3.0 has,
and leave cloud-configs and applications to the release's own programs.
"""

from proa.wire.errors import ErrorKind, UserError

DIRECTORY = "/etc/proa/fleet"


def check_replaces(what: str, present: object, replaces: object) -> None:
    """Raise :class:`UserError` if something has changed since the workstation made its plan."""
    if present != replaces:
        raise UserError(
            f"another command has just changed {what}",
            hint="get its changes with git, and repeat this command",
            kind=ErrorKind.WRONG_STATE,
        )
