"""Find the same problems as a health check, with fewer programs, for `proactl status`."""

from __future__ import annotations

import contextlib
import threading

from proa.machine.health import checks, observe, units
from proa.machine.system.machine import System
from proa.wire.findings import Condition


class Overview:
    """Asks systemd in the background, which takes as long as all the rest of the status."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._survey: units.Survey | None = None
        self._asking = threading.Thread(target=self._ask, daemon=True)
        self._asking.start()

    def _ask(self) -> None:
        with contextlib.suppress(*observe.SURVEY_ERRORS):
            self._survey = units.survey(self._system, with_idle=False)

    def findings(self) -> Condition:
        """Return the findings. They lack the ports, so they are of no use for a verdict."""
        from proa.machine.health import workload  # while systemd answers

        basics = {**checks.failed_units(self._system), **checks.network(self._system)}
        self._asking.join()
        if self._survey is not None:
            with contextlib.suppress(*observe.SURVEY_ERRORS):
                detailed = workload.without_ports(self._system, self._survey)
                return {**self._engines(self._survey), **basics, **detailed}
        return observe.states(self._system)  # which reports the error

    def _engines(self, survey: units.Survey) -> Condition:
        services = survey.named(*checks.SERVICES)
        if len(services) < len(checks.SERVICES):  # the survey lacks units that systemd cannot load
            return checks.engines(self._system)
        return checks.inactive_engines(unit.properties for unit in services)
