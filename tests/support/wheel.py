"""Install Proa from a wheel, as a user without a checkout has it."""

import contextlib
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from proa import paths


class Installed:
    """Builds a source archive, installs its wheel below ``directory``, and deletes the sources.

    With ``download``, pip installs the newest libraries. Otherwise, those of the tests are used.
    """

    def __init__(self, directory, cache, *, download):
        self.directory, self.home = directory, directory / "home"
        programs = directory / "venv/bin"
        self.environment = {
            **{k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "PROA_COMMAND")},
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PROA_HOME": str(self.home),
            "PROA_CACHE": str(cache),
        }
        checkout = directory / "checkout"
        ignore = shutil.ignore_patterns(".git", ".venv", "tests", "out", "dist")
        shutil.copytree(paths.checkout(), checkout, symlinks=True, ignore=ignore)
        self.run("env", "-C", checkout, sys.executable, "-m", "hatchling", "build", "-t", "sdist")
        pip = (sys.executable, "-m", "pip")
        self.run(
            *pip,
            "wheel",
            "--no-build-isolation",
            "--no-deps",
            "--no-cache-dir",
            *checkout.glob("dist/*"),
        )
        shutil.rmtree(checkout)
        venv.create(programs.parent, symlinks=True)
        options = () if download else ("--no-deps", "--no-compile")
        self.run(
            *pip, "--python", programs / "python", "install", *options, *directory.glob("*.whl")
        )
        if not download:
            (libraries,) = directory.glob("venv/lib/*/site-packages")
            Path(libraries, "tests.pth").write_text(sysconfig.get_path("purelib"))

    def run(self, *command):
        done = subprocess.run(command, capture_output=True, check=False, **self._options())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextlib.contextmanager
    def serve(self):
        command = ["proa", "serve", "--listen", "127.0.0.1:0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, **self._options()) as server:
            try:
                yield server.stdout.readline().removeprefix("listening on ").strip()
            finally:
                server.terminate()

    def _options(self):
        return {"cwd": self.directory, "env": self.environment, "text": True, "umask": 0o077}
