"""The Python API for users. Each method calls one operation of ``server.operations``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from proa import paths
from proa.client import http, logins
from proa.client.server import LocalServer, Server, choose_database
from proa.server import context
from proa.server.model import RolloutState as RolloutState
from proa.server.model import Rules as Rules
from proa.server.monitoring import status, why
from proa.server.monitoring.status import FleetStatus as FleetStatus
from proa.server.releases import audit, release_list
from proa.server.releases.changes import Changes as Changes
from proa.server.repository.listing import Listing as Listing
from proa.server.updates import channels, inventory, machines, overview, rollouts
from proa.server.vulnerabilities.audit import Audit

Channel = channels.ListedChannel
Group = channels.ListedGroup
Machine = inventory.ListedMachine
Rollout = overview.Overview


@contextlib.contextmanager
def connect(url: str | None = None, token: str | None = None) -> Iterator[UpdateServer]:
    """Yield an update server. What is not given is chosen as for a ``proa`` command.

    The default ``url`` is ``$PROA_SERVER`` or that of ``proa login``. Without one, or with
    ``"local"``, the database on this host is used. The default ``token`` is ``$PROA_TOKEN`` or the
    saved one.
    """
    if server := logins.choose_server(url):
        client = http.log_in(server) if token is None else http.Client(server, token)
        with contextlib.closing(client):
            yield UpdateServer(client)
        return
    repository = paths.data_dir() / "repository"
    with context.opened(choose_database(), repository, create=False) as opened:
        yield UpdateServer(LocalServer(opened))


class UpdateServer:
    """An update server. Get it from :func:`connect`. Its methods raise :class:`UserError`."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def status(self) -> FleetStatus:
        """Return whether anything is wrong with the fleet."""
        return self._server.call(status.fleet_status)

    def machines(
        self,
        *,
        query: str = "",
        channel: str = "",
        group: str = "",
        version: str = "",
        labels: Mapping[str, str] | None = None,
        problems: bool | None = None,
    ) -> Iterator[Machine]:
        """Yield all machines that match all filters. They are downloaded page by page."""
        label_filters = [f"{key}={value}" for key, value in (labels or {}).items()]
        after = ""
        while True:
            page = self._server.call(
                inventory.list_machines,
                query=query,
                channel=channel,
                group=group,
                version=version,
                label=label_filters,
                problems=problems,
                after=after,
            )
            yield from page.machines
            if not page.next:
                return
            after = page.next

    def why(self, machine: str) -> why.Explanation:
        """Explain why a machine runs its version, and what happens next."""
        return self._server.call(why.explain, machine)

    def approve(self, *names: str) -> list[Machine]:
        """Let the reports of machines count. Each is named by its ID or its alias."""
        return self._server.call(machines.approve_machines, names)

    def label(self, *names: str, labels: Mapping[str, str | None]) -> list[Machine]:
        """Set labels of machines. A label with the value None is removed."""
        return self._server.call(machines.label_machines, names, dict(labels))

    def pin(self, *names: str, version: str = "") -> list[Machine]:
        """Keep machines at a version, by default the one that they run."""
        return self._server.call(machines.pin_machines, names, version)

    def unpin(self, *names: str) -> list[Machine]:
        """Let machines follow their channels again."""
        return self._server.call(machines.unpin_machines, names)

    def remove(self, *names: str) -> None:
        """Forget machines and their failures."""
        self._server.call(machines.remove_machines, names)

    def releases(self) -> Listing:
        """Return the published releases, and those that wait for a signature."""
        return self._server.call(release_list.list_releases)

    def changes(self, old: str, new: str) -> Changes:
        """Return what an update between two published versions changes."""
        return self._server.call(release_list.compare_releases, old, new)

    def vulnerabilities(self) -> Audit:
        """Return the open vulnerabilities of the fleet, and their fixes."""
        return self._server.call(audit.audit_fleet)

    def channels(self) -> list[Channel]:
        """Return all channels."""
        return self._server.call(channels.list_channels)

    def set_channel(
        self, channel: str, version: str, *, create: bool = False, force: bool = False
    ) -> tuple[str, ...]:
        """Offer a version to all machines of a channel at once. Return the server's warnings."""
        changed = self._server.call(
            channels.set_channel, channel, version, create=create, force=force
        )
        return tuple(changed.warnings)

    def groups(self) -> list[Group]:
        """Return all groups."""
        return self._server.call(channels.list_groups)

    def set_group(self, group: str, channel: str) -> None:
        """Make a group follow a channel. The group is created if it does not exist."""
        self._server.call(channels.set_group, group, channel)

    def rollouts(self, channel: str = "", *, history: bool = False) -> list[Rollout]:
        """Return the current and queued rollouts, the newest first, or also the ended ones."""
        return self._server.call(rollouts.list_rollouts, channel, history)

    def start_rollout(
        self,
        channel: str,
        version: str,
        rules: Rules | None = None,
        *,
        now: bool = False,
        force: bool = False,
    ) -> Rollout:
        """Ship a version to a channel in waves. ``now`` and ``force`` are as for the command."""
        return self._server.call(
            rollouts.start_rollout, channel, version, rules or Rules(), now=now, force=force
        )

    def stop_rollout(self, channel: str) -> Rollout:
        """Offer the version of a rollout to no more machines."""
        return self._server.call(rollouts.stop_rollout, channel)

    def continue_rollout(self, channel: str, *, force: bool = False) -> Rollout:
        """Continue after a stop or a pause, or approve the next wave."""
        return self._server.call(rollouts.continue_rollout, channel, force=force)

    def take_back(self, channel: str, to: str = "") -> Rollout:
        """Stop a rollout, and return its machines to the last good release, or ``to`` another."""
        return self._server.call(rollouts.take_back, channel, to)
