"""The firewall that ``proa.firewall`` declares (docs/guides/firewall.md).

``host`` reads what the rules depend on, ``policy`` decides what is open, and ``ruleset`` turns that
into a table of nftables. ``main`` runs these steps whenever one of their inputs has changed.

proa-firewall.service and proa-firewall-refresh.service start ``main``.
"""

from __future__ import annotations

from proa.machine.system.firewall import TABLE, State, read_state
from proa.machine.system.machine import System


def status(system: System) -> tuple[State | None, list[str]]:
    """Return what is open, and the reasons why that is more than the owner has listed."""
    state = read_state(system)
    if state is None:
        return None, []
    if system.run(["nft", "list", "table", *TABLE.split()], 60).code != 0:
        return None, ["the firewall is not loaded; run `sudo systemctl restart proa-firewall`"]
    return state, [state.warning] if state.warning else []
