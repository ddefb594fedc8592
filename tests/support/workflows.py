"""Run the shell steps of a workflow for GitHub Actions, as a fresh runner would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

import yaml

# It must not change this host.
_SUDO = '#!/bin/sh\necho "$*" >> "$RUNNER_TEMP/sudo"\n'


class Runner:
    """One job on the commit that ``repository`` has checked out. ``caches`` outlives it.

    Conditions are not evaluated: after a failure, only the steps with ``always()`` run.
    """

    def __init__(self, repository: Path, caches: Path, environment: Mapping[str, str]) -> None:
        directory = Path(tempfile.mkdtemp(prefix="runner-", dir=caches.parent))
        self.temp, self._workspace = directory / "temp", directory / "workspace"
        self._repository, self._caches, self.log = repository, caches, ""
        for path in (self.temp / "bin", self._workspace):
            path.mkdir(parents=True)
        (self.temp / "bin/sudo").write_text(_SUDO)
        (self.temp / "bin/sudo").chmod(0o755)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("PROA_", "PYTHON"))}
        self._environment = {**inherited, **environment, "RUNNER_TEMP": str(self.temp)}
        self._environment["PATH"] = f"{self.temp / 'bin'}:{os.environ['PATH']}"
        for name in ("ENV", "PATH", "OUTPUT", "STEP_SUMMARY"):
            (self.temp / name).touch()
            self._environment[f"GITHUB_{name}"] = str(self.temp / name)

    @property
    def summary(self) -> str:
        return (self.temp / "STEP_SUMMARY").read_text()

    def run(self, workflow: str, secrets: Mapping[str, str] = {}) -> int:
        """Run a workflow, and return the status of the first step that has failed."""
        document = yaml.safe_load((self._repository / ".github/workflows" / workflow).read_text())
        (job,) = document["jobs"].values()
        status = 0
        for step in job["steps"]:
            if status and "always()" not in step.get("if", ""):
                continue
            if "uses" in step:
                self._act(step["uses"].partition("@")[0], step["with"])
                continue
            variables = document.get("env", {}) | {
                name: secrets.get(re.fullmatch(r"\${{ secrets\.(\w+) }}", value)[1], "")
                for name, value in step.get("env", {}).items()
            }
            result = self._shell(step["run"], variables)
            status = status or result
        return status

    def _act(self, action: str, inputs: Mapping[str, str]) -> None:
        if action == "actions/checkout":
            depth = inputs.get("fetch-depth", 1)
            command = f"git clone --quiet --depth {depth} file://{self._repository} ."
            assert self._shell(command, {}) == 0, self.log
            return
        if action == "actions/setup-python":
            return  # the runner has the tests' Python
        path = Path(inputs["path"].replace("${{ runner.temp }}", str(self.temp)))
        saved = self._caches / path.name
        directions = {"actions/cache/restore": (saved, path), "actions/cache/save": (path, saved)}
        source, target = directions[action]
        if source.exists():
            shutil.rmtree(target, ignore_errors=True)
            target.parent.mkdir(parents=True, exist_ok=True)
            subprocess.run(["cp", "-a", source, target], check=True)

    def _shell(self, script: str, variables: Mapping[str, str]) -> int:
        added = dict(line.split("=", 1) for line in (self.temp / "ENV").read_text().splitlines())
        path = ":".join([*(self.temp / "PATH").read_text().split(), self._environment["PATH"]])
        done = subprocess.run(
            ["bash", "--noprofile", "--norc", "-eo", "pipefail", "-c", script],
            cwd=self._workspace,
            env={**self._environment, **added, **variables, "PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.log += done.stdout
        return done.returncode
