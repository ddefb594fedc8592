"""Turn a directory of installed Debian packages into Proa's ``/usr``.

A release contains only ``/usr``. The defaults of ``/etc`` move to ``/usr/share/proa/etc``, and each
machine mounts its own ``/etc`` over them. systemd-tmpfiles creates ``/var`` on the machine.
"""

from __future__ import annotations

import hashlib
import json
import lzma
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from proa import paths
from proa.factory import code, system
from proa.factory.debian import dpkg
from proa.factory.debian.sdk import Sdk
from proa.factory.image import defaults, leftovers, root_filesystem, runc
from proa.factory.image.files import Sources
from proa.factory.recipe import Recipe
from proa.wire import variant
from proa.wire.architecture import HOST
from proa.wire.errors import UserError
from proa.wire.version import Version

_LIBRARIES = "usr/lib/python3/dist-packages"
_PYTHON = f"{_LIBRARIES}/proa"

# The programs that users and units run, and their modules.
_PROGRAMS = {
    "usr/bin/proactl": "proa.machine.commands.proactl_start",
    "usr/bin/coreos-cloudinit": "proa.machine.commands.coreos_cloudinit",
    "usr/bin/coreos-install": "proa.machine.commands.coreos_install",
    "usr/bin/proa-install": "proa.machine.commands.proa_install",
    "usr/bin/locksmithctl": "proa.machine.commands.locksmithctl",
    "usr/bin/update_engine_client": "proa.machine.commands.update_engine_client",
    "usr/lib/proa/app-data": "proa.machine.apps.data.main",
    "usr/lib/proa/app-updates": "proa.machine.reboot.app_updates",
    "usr/lib/proa/apps": "proa.machine.apps.main",
    "usr/lib/proa/cloudinit": "proa.machine.commands.cloudinit",
    "usr/lib/proa/cluster": "proa.machine.cluster.agent",
    "usr/lib/proa/containers": "proa.machine.containers.deploy",
    "usr/lib/proa/deploy-key": "proa.machine.apps.deploy_keys",
    "usr/lib/proa/disks": "proa.machine.disks.main",
    "usr/lib/proa/fleet": "proa.machine.upkeep.effects",
    "usr/lib/proa/leaving": "proa.machine.update.leaving",
    "usr/lib/proa/own-config": "proa.machine.commands.own_config",
    "usr/lib/proa/proxy": "proa.machine.commands.proxy",
    "usr/lib/proa/quiet": "proa.machine.reboot.quiet",
    "usr/lib/proa/reboot": "proa.machine.reboot.service",
    "usr/lib/proa/reserve": "proa.machine.upkeep.reserve_main",
    "usr/lib/proa/share-outages": "proa.machine.cluster.share_outages",
    "usr/lib/proa/sockets": "proa.machine.health.sockets",
    "usr/lib/proa/task": "proa.machine.tasks.main",
    "usr/lib/proa/update-firewall": "proa.machine.firewall.main",
    "usr/lib/proa/update-soon": "proa.machine.update.soon",
    "usr/lib/proa/upkeep": "proa.machine.upkeep.main",
}
_SERVER_PROGRAMS = {
    "usr/lib/proa/proa": "proa.builtin_server.main",
    "usr/lib/proa/server-database": "proa.builtin_server.database",
}
_KUBERNETES_PROGRAMS = {"usr/lib/proa/kubernetes": "proa.machine.kubernetes.main"}
_COMPILER_OPTIONS = ("--invalidation-mode", "unchecked-hash", "-s", "/work/tree", "-p", "/")
# -I ignores modules in the current directory and in PYTHONPATH, -S those in /usr/local.
# Imports create many objects and little garbage, so the collector runs less often and skips them.
_PROGRAM = """\
#!/usr/bin/python3 -IS
import gc
import sys

gc.set_threshold(50_000)
sys.path.append("/{libraries}")
from {module} import main

gc.freeze()
raise SystemExit(main())
"""

ICU = "libicu76"
"""A package of 37 MB that is left out if only xfs_scrub would use it."""

_PERL = re.compile(r"/(lib)?perl5?\*?$")
_UNITS = "usr/lib/systemd/system"
_SYSUSERS = "usr/lib/sysusers.d"

# Debian starts these very early, although SSH does not need them.
_AFTER_SSH = ("systemd-resolved.service", "systemd-timesyncd.service")

# The containers of a cluster still need the address at which they reach systemd-resolved.
_NAMES_WITHOUT_KNOT = """
[Service]
Type=oneshot
RemainAfterExit=yes
Restart=no
User=
ExecStart=
ExecStart=true
ExecStartPost=
ExecReload=
ExecReload=true"""

# Directories in /var that a new machine should not have.
_NOT_IN_VAR = re.compile(
    r"/var/(cache|tmp|backups|lock|run|local|opt|mail|spool/(mail|cron)|log/(apt|runit)"
    r"|lib/(dpkg|apt|ucf|pam|python|misc|vim|shells\.state|systemd/deb-systemd[^/]*))(/|$)"
)


def kernel_version(tree: Path) -> str:
    """Return the release of the kernel in ``tree``."""
    versions = sorted(p.name for p in (tree / "usr/lib/modules").iterdir() if p.is_dir())
    if len(versions) != 1:
        raise UserError(f"/usr must contain one kernel, not {len(versions)}: {', '.join(versions)}")
    return versions[0]


def make(
    tree: Path,
    recipe: Recipe,
    version: Version,
    epoch: int,
    tools: Sdk,
    files: Path,
    root_json: Path,
    sources: Sources,
) -> None:
    """Turn the packages in ``tree`` into Proa's ``/usr``.

    ``files`` is the directory with Proa's own files, and ``root_json`` the trusted TUF root.
    """
    kernel = kernel_version(tree)
    shutil.move(tree / f"boot/vmlinuz-{kernel}", tree / f"usr/lib/modules/{kernel}/vmlinuz")
    unpack_modules(tree)
    tools.run(["depmod", "-b", "/work/tree", kernel], work=tree.parent)
    if dpkg.users(tree, ICU) == {"xfsprogs"} and ICU not in recipe.packages:
        remove(tree, ["usr/lib/*/libicu*"])
    if recipe.update_server:
        overlay(files.with_name("server"), tree)
        _keep_apt(tree)
    remove(tree, removals(recipe))
    for unit in recipe.remove_units:
        remove(tree, (f"{_UNITS}/{unit}", f"{_UNITS}/*.wants/{unit}"))
    for unit in _AFTER_SSH:
        _start_after_ssh(tree / _UNITS / unit)
    runc.skip_copy(tree)
    defaults.prepare_logins(tree)
    overlay(files, tree)
    _create_users_once(tree)
    root_filesystem.fall_back_to_ext4(tree)
    # sudo requires this mode.
    for path in (tree / "etc/sudoers.d").iterdir():
        path.chmod(0o440)
    _units(tree, recipe, tools)
    _hwdb(tree, tools)
    _identity(tree, recipe, version, epoch)
    _user_core(tree)
    _programs(tree, tools)
    if recipe.update_server:
        _server_programs(tree, tools)
    share = tree / "usr/share/proa"
    share.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(root_json, share / "root.json")
    (tree / variant.FILE[1:]).write_text(f"{variant.of(recipe.architecture.name, kernel)}\n")
    settings = f"GROUP={recipe.group}\nSERVER={recipe.server}\n"
    (share / "update.conf").write_text(settings)
    extension_packages = {
        name: extension.packages for name, extension in sorted(recipe.extensions.items())
    }
    (share / "extensions.json").write_text(json.dumps(extension_packages))
    built_in = (
        name
        for name, extension in sorted(recipe.extensions.items())
        if {*extension.packages} <= {*recipe.packages} and not (extension.units or extension.files)
    )
    (share / "extensions.built-in").write_text("".join(f"{name}\n" for name in built_in))
    sources.write(recipe.files, tree)
    leftovers.remove(tree, keep=[extra.path for extra in recipe.files])
    if recipe.architecture == HOST:  # without its cache, the loader searches the usual directories
        tools.run(["ldconfig", "-r", "/work/tree"], work=tree.parent)
    _var(tree)
    defaults.arrange(tree)
    shutil.move(tree / "etc", share / "etc")
    shutil.rmtree(tree / "boot")


def unpack_modules(tree: Path) -> None:
    """Decompress the kernel modules.

    The image is compressed anyway, and deltas between two versions of a module are smaller.
    """

    def unpack(packed: Path) -> None:
        packed.with_suffix("").write_bytes(lzma.decompress(packed.read_bytes()))
        packed.unlink()

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(unpack, sorted((tree / "usr/lib/modules").rglob("*.ko.xz"))))


def overlay(source: Path, target: Path) -> None:
    """Copy a directory of the checkout over ``target``.

    Only the executable bit is copied, as in git, so that images do not depend on the umask.
    """
    for path in paths.below(source):
        copy = target / path.relative_to(source)
        if path.is_dir() and not path.is_symlink():
            if not copy.is_dir():
                copy.mkdir(parents=True)
            continue
        copy.unlink(missing_ok=True)
        if path.is_symlink():
            copy.symlink_to(path.readlink())
        else:
            shutil.copyfile(path, copy)
            copy.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)


def removals(recipe: Recipe) -> list[str]:
    """Return the patterns of the files to remove. Perl stays if the recipe asks for it."""
    wants_perl = not {"perl", "perl-base"}.isdisjoint(recipe.packages)
    return [pattern for pattern in recipe.remove if not (wants_perl and _PERL.search(pattern))]


def remove(tree: Path, patterns: Iterable[str]) -> None:
    """Delete all files and directories in ``tree`` that match a pattern."""
    for pattern in patterns:
        # glob() does not find dangling links by their full name.
        literal = not re.search(r"[*?\[]", pattern)
        for path in [tree / pattern] if literal else sorted(tree.glob(pattern)):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif path.is_symlink() or path.exists():
                path.unlink()


def _units(tree: Path, recipe: Recipe, tools: Sdk) -> None:
    """Enable the recipe's units, also in a preset, which systemd applies at the first boot."""
    preset = "".join(f"enable {unit}\n" for unit in recipe.enable) + "disable *\n"
    (tree / "usr/lib/systemd/system-preset/00-proa.preset").write_text(preset)
    tools.run(["systemctl", "--root=/work/tree", "enable", *recipe.enable], work=tree.parent)
    if not (tree / "usr/sbin/knotd").exists():
        _append(tree / _UNITS / "proa-names.service", _NAMES_WITHOUT_KNOT)
    (tree / _UNITS / "default.target").unlink()
    (tree / _UNITS / "default.target").symlink_to("multi-user.target")
    for unit in recipe.mask:
        path = tree / _UNITS / unit
        path.unlink(missing_ok=True)
        path.symlink_to("/dev/null")


def _start_after_ssh(unit: Path) -> None:
    """Let a unit of early boot start after SSH.

    This changes the unit itself, because a drop-in cannot remove dependencies.
    """
    text = unit.read_text()
    early = re.compile(r"^(Before=.*)\bsysinit\.target( network\.target)?", re.MULTILINE)
    changed, count = early.subn(r"After=ssh.service\n\1", text)
    if count != 1:
        raise UserError(f"{unit.name} no longer starts before sysinit.target")
    unit.write_text(changed.replace("WantedBy=sysinit.target", "WantedBy=multi-user.target"))


def _create_users_once(tree: Path) -> None:
    """Run systemd-sysusers only when the release's users have changed, not at each boot."""
    listing = b"".join(path.read_bytes() for path in sorted((tree / _SYSUSERS).iterdir()))
    marker = f"/var/lib/proa/sysusers/{hashlib.sha256(listing).hexdigest()[:16]}"
    target = tree / _UNITS / "systemd-sysusers.service.d"
    target.mkdir()
    (target / "proa.conf").write_text(
        "[Unit]\n"
        "ConditionNeedsUpdate=\n"
        f"ConditionPathExists=|!{marker}\n"
        "ConditionDirectoryNotEmpty=|/etc/sysusers.d\n"
        "ConditionPathExistsGlob=|/run/credentials/@system/sysusers.*\n"
        f"[Service]\nExecStartPost=mkdir -p {marker}\n"
    )


def _hwdb(tree: Path, tools: Sdk) -> None:
    """Compile udev's hardware database without names of vendors and products.

    These are three quarters of its size, and no installed program shows them.
    """
    sources = tree / "usr/lib/udev/hwdb.d"
    for path in sources.glob("20-*.hwdb"):
        path.unlink()
    tools.run(["systemd-hwdb", "--usr", "--root=/work/tree", "update"], work=tree.parent)
    shutil.rmtree(sources)


def _identity(tree: Path, recipe: Recipe, version: Version, epoch: int) -> None:
    pretty = f"{recipe.name} {version} (Debian 13)"
    lines = {
        "NAME": recipe.name,
        "ID": recipe.id,
        "ID_LIKE": "debian",
        "VERSION": str(version),
        "VERSION_ID": str(version),
        "IMAGE_ID": recipe.id,
        "IMAGE_VERSION": str(version),
        "BUILD_ID": str(epoch),
        "PRETTY_NAME": pretty,
        "HOME_URL": recipe.home_url,
        "DEFAULT_HOSTNAME": recipe.id,
        "ANSI_COLOR": "0;36",
    }
    text = "".join(f'{key}="{value}"\n' for key, value in lines.items())
    (tree / "usr/lib/os-release").write_text(text)
    etc = tree / "etc"
    (etc / "resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
    (etc / "mtab").symlink_to("../proc/self/mounts")
    (etc / "fstab").write_text(
        "# Add your own mounts here. Those of the system are systemd units.\n"
    )
    (etc / "default/locale").write_text("LANG=C.UTF-8\n")
    (etc / "issue").write_text(f"{pretty} \\n \\l\n\\4\n\n")
    (etc / "issue.net").write_text(f"{pretty}\n")


def _user_core(tree: Path) -> None:
    """Create the user ``core``, who can log in with an SSH key but not with a password."""
    etc = tree / "etc"
    _append(etc / "passwd", "core:x:1000:1000:Proa:/home/core:/bin/bash")
    _append(etc / "shadow", "core:*:19675:0:99999:7:::")
    _append(etc / "group", "core:x:1000:")
    _append(etc / "gshadow", "core:!::")
    for name in ("sudo", "docker", "systemd-journal", "adm"):
        _join(etc / "group", name, field=3)
        _join(etc / "gshadow", name, field=3)
    _append(etc / "subuid", "core:100000:65536")
    _append(etc / "subgid", "core:100000:65536")
    # The date of the last password change must not depend on the day of the build.
    shadow = (etc / "shadow").read_text()
    (etc / "shadow").write_text(re.sub(r"(?m)^([^:]+:[^:]*):\d+:", r"\1:19675:", shadow))


def _append(file: Path, line: str) -> None:
    with file.open("a") as out:
        out.write(line + "\n")


def _join(file: Path, group: str, field: int) -> None:
    lines = []
    for line in file.read_text().splitlines():
        parts = line.split(":")
        if parts[0] == group:
            parts[field] = ",".join([*filter(None, parts[field].split(",")), "core"])
        lines.append(":".join(parts))
    file.write_text("\n".join(lines) + "\n")


def _programs(tree: Path, tools: Sdk) -> None:
    _copy_code(tree, code.of_machine())
    _compile(tree, tools)
    _write_programs(tree, _PROGRAMS)


def add_kubernetes(tree: Path, tools: Sdk) -> None:
    """Add Proa's units and code to the tree of an extension with Kubernetes."""
    overlay(system.directory() / "kubernetes", tree)
    # kubelet and add-ons such as Calico create directories there. A wheel cannot contain a link.
    (tree / "usr/libexec").mkdir(exist_ok=True)
    (tree / "usr/libexec/kubernetes").symlink_to("../../var/lib/kubernetes-libexec")
    _copy_code(tree, code.of_kubernetes())
    _compile(tree, tools)
    _write_programs(tree, _KUBERNETES_PROGRAMS)


def _copy_code(tree: Path, files: Iterable[Path]) -> list[Path]:
    """Copy files of Proa's code into ``tree``, and return the copies."""
    copies = []
    for file in sorted(files):
        copy = tree / _PYTHON / file.relative_to(paths.PACKAGE)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copies.append(shutil.copyfile(file, copy))
    return copies


def _compile(tree: Path, tools: Sdk) -> None:
    target = tree / _PYTHON
    for cache in sorted(target.rglob("__pycache__")):
        shutil.rmtree(cache)
    # Each boot loads this byte code, so it has no docstrings, assertions or column numbers.
    compiler = ["python3", "-X", "no_debug_ranges", "-m", "compileall", "-q", "-o", "2"]
    tools.run([*compiler, *_COMPILER_OPTIONS, f"/work/tree/{_PYTHON}"], work=tree.parent)
    for file in sorted(target.rglob("*.opt-2.pyc")):  # only "python3 -OO" would find these
        file.rename(file.with_name(file.name.replace(".opt-2", "")))


def _server_programs(tree: Path, tools: Sdk) -> None:
    """Add the update server. Its byte code keeps the docstrings, which describe the API."""
    copies = _copy_code(tree, code.of_server())
    sources = [f"/work/tree/{copy.relative_to(tree)}" for copy in copies if copy.suffix == ".py"]
    tools.run(["python3", "-m", "compileall", "-q", *_COMPILER_OPTIONS, *sources], work=tree.parent)
    _write_programs(tree, _SERVER_PROGRAMS)


def _keep_apt(tree: Path) -> None:
    """Keep apt for os/builder.sh, outside the PATH, where scripts would try to install with it."""
    (tree / "usr/lib/proa/apt").mkdir(parents=True)
    for name in ("apt-get", "dpkg-deb"):
        shutil.copy(tree / "usr/bin" / name, tree / "usr/lib/proa/apt")


def _write_programs(tree: Path, modules: Mapping[str, str]) -> None:
    for path, module in modules.items():
        program = tree / path
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(_PROGRAM.format(libraries=_LIBRARIES, module=module))
        program.chmod(0o755)


def _var(tree: Path) -> None:
    """List the directories of /var for systemd-tmpfiles, which creates missing ones at boot."""
    text = "# What the packages of this release expect in /var.\n" + "\n".join(var_lines(tree))
    (tree / "usr/lib/tmpfiles.d/proa-var.conf").write_text(text + "\n")
    shutil.rmtree(tree / "var")


def var_lines(tree: Path) -> Iterator[str]:
    for directory, names, _ in os.walk(tree / "var"):
        names.sort()
        for name in names:
            path = Path(directory, name)
            rel = f"/{path.relative_to(tree)}"
            if _NOT_IN_VAR.match(rel):
                continue
            if path.is_symlink():
                yield f"L {rel} - - - - {path.readlink()}"
            else:
                info = path.stat()
                yield f"d {rel} {info.st_mode & 0o7777:04o} {info.st_uid} {info.st_gid} -"
