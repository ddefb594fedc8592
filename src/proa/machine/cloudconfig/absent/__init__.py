"""Warn about programs, units, files and groups of other systems that Proa lacks.

Readers tell a :class:`Survey` what a document contains. The warnings come at the end, because a
later line may bring what an earlier one uses. They are never errors: a recipe can add packages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from proa.machine.cloudconfig.absent import installers, lists, shell

Warn = Callable[[str], object]
"""Reports a warning. Its text continues a sentence that starts with the key."""

_SYSTEM_FOLDERS = ("", "/bin", "/sbin", "/usr/bin", "/usr/sbin")
_STARTS = {"enable", "start", "restart", "reload", "reload-or-restart"}
_STOPS = {"mask", "disable", "stop"}
_COPIES = ("cp", "mv", "ln", "install")
_LOOK_UPS = ("command", "which", "type", "hash", "function", "test", "[", "[[")
_READ_NOTHING = ("chmod", "chown", "mkdir", "touch", "rm", "echo", "sed")
_READ_ONLY = ("/usr/", "/bin/", "/sbin/", "/lib/")
_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
_ARCHIVES = (".raw", ".tgz", ".tar", ".gz", ".xz", ".zst", ".zip")
_MAX_PATH = 1024


def instead_of_unit(name: str) -> str | None:
    """Return the alternative to a unit that other systems have and Proa's own recipe lacks."""
    return lists.UNITS.get(_template(name).removesuffix(".service"))


class Survey:
    """What the parts of one document use, and what they bring."""

    def __init__(self) -> None:
        self._missing: dict[tuple[Warn, str], tuple[str, str]] = {}
        """The message and the advice for each place and name."""
        self._settled: set[str] = set()
        """Programs, units, ``%groups`` and ``~users`` of the document, and paths that it reads."""
        self._extensions: set[str] = set()
        self._scripts: dict[str, tuple[Warn, bytes]] = {}
        self._executed: list[str] = []
        self._downloads: list[str] = []
        """URLs and files that may contain programs."""
        self._runs_unknown_script = False
        self._owners: list[tuple[Warn, str]] = []
        self._uncreated: dict[str, tuple[str, str]] = {}
        """For ``~users`` and ``%groups``, also by ID: why the document lacks them, and advice."""

    def script(self, warn: Warn, text: str) -> None:
        """Note a line for /bin/sh, or a whole script in any language."""
        if text.startswith("#!"):
            interpreter = next(shell.unwrap(text[2:200].partition("\n")[0].split()), ["sh"])
            if _name(interpreter[0]) not in shell.SHELLS:
                self._commands(warn, [interpreter])
                return
        self._commands(warn, shell.commands(text))

    def command(self, warn: Warn, words: Sequence[str]) -> None:
        """Note a program and its arguments."""
        self._commands(warn, shell.unwrap(words))

    def unit(self, warn: Warn, name: str) -> None:
        """Note a unit that the document enables, starts or configures."""
        self._note(warn, _template(name), f"{name} is ignored", instead_of_unit(name))

    def turns_off(self, warn: Warn, name: str) -> None:
        """Note a unit that the document masks or stops."""
        message = f"turns off {name}, which has no effect on Proa"
        self._note(warn, message, message, lists.TURNED_OFF.get(name.removesuffix(".service")))

    def unit_file(self, warn: Warn, name: str, content: str) -> None:
        """Note the content of a unit or of a drop-in, and the name of its file."""
        self._settled.add(_template(name))
        own_root = "RootDirectory=" in content or "RootImage=" in content
        for line in content.replace("\\\n", " ").splitlines():
            key, _, value = (part.strip() for part in line.partition("="))
            if key.startswith("Exec") and not own_root:
                self._commands(warn, shell.commands(value.lstrip("-@:+!")))
            elif key in ("Requires", "Requisite", "BindsTo"):
                self._needs_units(warn, value.split())
            elif key in ("EnvironmentFile", "StandardInput", "BindPaths", "BindReadOnlyPaths"):
                self.reads(value.lstrip("-"))
            elif key == "Environment":
                for word in value.split():
                    self.reads(word.strip("\"'"))

    def file(self, warn: Warn, path: str, content: bytes = b"") -> None:
        """Note a file or a link that the document creates."""
        self._writes(warn, path, "is written, but nothing reads it")
        if content:
            self._note(warn, path, "is written, but nothing reads it", _other_name(path))
        if path.startswith(("/etc/systemd/system/", "/run/systemd/system/")) and content:
            self.unit_file(warn, _name(path), content.decode(errors="replace"))
        elif path.startswith("/etc/ssl/certs/") and path != _BUNDLE and b"CERTIFICATE" in content:
            self._note(warn, path, "is not trusted by curl and Proa", lists.CERTIFICATES)
        elif path.startswith("/etc/sudoers"):
            self._settled.update(content.decode(errors="replace").split())
        elif "/extension-release." in path and b"ID=flatcar" in content:
            self._note(warn, path, "is for Flatcar, so the extension is not merged", "use ID=_any")
        elif content.startswith(b"#!"):
            self._scripts[_real(path)] = warn, content
            if path.startswith("/etc/proa/"):  # health checks and hooks
                self._executed.append(path)

    def member(self, warn: Warn, group: str) -> None:
        """Note a group that a user joins."""
        message = f'has "{group}", which gives no rights on Proa'
        self._note(warn, f"%{group}", message, lists.GROUPS.get(group))

    def group(self, name: str) -> None:
        """Note a group that the document creates."""
        self._settled.add(f"%{name}")

    def account(self, warn: Warn, name: str) -> None:
        """Note a user that must exist."""
        if name in lists.USERS:
            advice = f'there is no user {name} on Proa; "user: {name}" creates it'
            self._note(warn, f"~{name}", "names a user of other systems", advice)

    def user(self, name: str) -> None:
        """Note a user that the document creates."""
        self._settled.update((f"~{name}", f"%{name}"))

    def owner(self, warn: Warn, owner: str) -> None:
        """Note the ``user:group`` of a file, a directory or a link."""
        self._owners.append((warn, owner))

    def uncreated(self, account: str, reason: str, advice: str) -> None:
        """Note a ``~user`` or ``%group``, by name or ID, that will not be as the document says."""
        self._uncreated[account] = reason, advice

    def extension(self, name: str) -> None:
        """Note an extension that the document enables."""
        self._extensions.add(lists.extension(name))
        self._settled.update((name, f"{name}.service"))

    def reads(self, argument: str) -> None:
        """Note the paths in an argument of a program, or in a volume of a container."""
        for part in argument.replace("=", ":").replace(",", ":").split(":"):
            if part.startswith("/"):
                self._settled.add(_real(part).rstrip("/*"))

    def finish(self) -> None:
        """Warn about everything that is used, and that neither Proa nor the document has."""
        # A script that nothing here runs may be meant for a container.
        while self._executed:
            if script := self._scripts.pop(self._executed.pop(), None):
                self.script(script[0], script[1].decode(errors="replace"))
        for (warn, name), (message, advice) in self._missing.items():
            if not self._is_provided(name) and advice not in self._extensions:
                warn(f"{message}: {advice}")
        self._missing.clear()
        for warn, owner in self._owners:
            user, _, group = owner.partition(":")
            for kind, account in (("owner", f"~{user}"), ("group", f"%{group}")):
                if account in self._uncreated:
                    reason, advice = self._uncreated[account]
                    warn(f"has the {kind} {account[1:]}, but {reason}: {advice}")
                    break
        self._owners.clear()

    def _is_provided(self, name: str) -> bool:
        for vendor in filter(name.startswith, lists.VENDORS):
            if self._runs_unknown_script or any(vendor in url for url in self._downloads):
                return True
        return not self._settled.isdisjoint(_with_parents(name))

    def _commands(self, warn: Warn, commands: Iterable[list[str]]) -> None:
        urls: list[str] = []  # those of the last command
        for path, *arguments in commands:
            folder, _, program = path.rpartition("/")
            if urls and shell.runs_input([path, *arguments]):
                self._runs_download(warn, urls[0])
            if program != shell.WRITES or arguments != ["/dev/null"]:
                urls = self._download(warn, arguments) if program in ("curl", "wget") else []
            if folder in _SYSTEM_FOLDERS:
                self._uses(warn, program, lists.PROGRAMS.get(program))
            elif folder == "/etc/init.d":
                self._note(warn, program, "uses a script in /etc/init.d", "use systemctl")
            elif folder in ("/usr/lib/coreos", "/usr/lib/flatcar"):
                self._note(warn, program, f"uses {folder}, which Proa lacks", "use 'docker run'")
            self.reads(path)
            self._executed.append(_real(path) if folder else f"/var/usrlocal/bin/{program}")
            self._arguments(warn, program, arguments)
            self._accounts(warn, program, [word for word in arguments if word[:1] != "-"])

    def _download(self, warn: Warn, arguments: list[str]) -> list[str]:
        """Note the arguments of curl or wget, and return the URLs among them."""
        urls = [
            word for word in arguments if word.startswith("http") or installers.advice_for(word)
        ]
        urls = [url for url in urls if not url.startswith(("/", "."))]
        for url in urls:
            self._uses(warn, f"the installer of {installers.site(url)}", installers.advice_for(url))
        self._downloads += filter(installers.may_bring_programs, urls)
        return urls

    def _runs_download(self, warn: Warn, url: str) -> None:
        self._runs_unknown_script |= not installers.advice_for(url)
        if installers.is_doubtful(url):
            message = f"runs an installer from {installers.site(url)}, and most need packages"
            instead = "if it needs none, save it to a file and run that"
            self._note(warn, message, message, f"{lists.INSTEAD}; {instead}")

    def _arguments(self, warn: Warn, program: str, arguments: list[str]) -> None:
        if program in shell.SHELLS:
            self._executed += map(_real, arguments)
        elif program in _LOOK_UPS:  # the script defines the program, or can do without it
            self._settled.update(map(_name, arguments))
        elif program == "systemctl" and _STARTS.intersection(arguments):
            self._needs_units(warn, (a if "." in a else f"{a}.service" for a in arguments))
        elif program == "systemctl" and _STOPS.intersection(arguments):
            for name in arguments:  # sshd is an alias, which only a mask does not follow
                if "mask" in arguments or name not in ("sshd", "sshd.service"):
                    self.turns_off(warn, name)
        elif program == "proactl" and arguments[:2] == ["extension", "enable"]:
            for name in arguments[2:]:
                self.extension(name)
        elif program in ("usermod", "useradd"):
            for option, groups in pairwise(arguments):
                for group in groups.split(",") if option.endswith(("G", "--groups")) else ():
                    self.member(warn, group)
        elif program == "groupadd" and arguments:
            self.group(arguments[-1])
        elif program == "sysctl" and {"-p", "--system"}.intersection(arguments):
            self.reads("/etc/sysctl.conf")
        written = _written(program, arguments)
        for path in written:
            if _real(f"{path}/").startswith(_READ_ONLY) and path.isprintable():
                message = f"writes {path[:100]}, which is read-only"
                self._note(warn, message, message, "use /usr/local, /opt or /etc")
            elif path.isprintable():
                self._writes(warn, path, f"writes {path[:100]}, but nothing reads it")
        if not written and program not in _READ_NOTHING:
            for argument in arguments:
                self.reads(argument)

    def _accounts(self, warn: Warn, program: str, operands: list[str]) -> None:
        if program in ("useradd", "adduser"):
            self._settled.update(f"~{word}" for word in operands)
        elif program in ("usermod", "passwd") and operands:
            self.account(warn, operands[-1])
        elif program in ("chown", "su", "runuser") and operands:
            self.account(warn, operands[0].partition(":")[0])

    def _writes(self, warn: Warn, path: str, message: str) -> None:
        path = _real(path)
        folder, _, name = path.rpartition("/")
        if folder.endswith("/extensions") or name.endswith((*_ARCHIVES, "*")):
            self._downloads.append(name)
        if folder.endswith(("bin", "/systemd/system", "/init.d")):
            self._settled.add(_template(name))
        elif folder.endswith("/extensions"):
            self.extension(name.removesuffix(".raw"))
        for parent in _with_parents(path):
            self._note(warn, path, message, lists.PATHS.get(parent))

    def _needs_units(self, warn: Warn, names: Iterable[str]) -> None:
        for name in names:
            self._uses(warn, _template(name), instead_of_unit(name))

    def _uses(self, warn: Warn, name: str, advice: str | None) -> None:
        reason = "" if advice and advice.startswith("Proa ") else ", which does not work on Proa"
        self._note(warn, name, f"uses {name}{reason}", advice)

    def _note(self, warn: Warn, name: str, message: str, advice: str | None) -> None:
        if advice:
            self._missing[warn, name] = message, advice


def _other_name(path: str) -> str | None:
    """Return advice if the program that reads a directory skips a file with this name."""
    folder, _, name = path.rpartition("/")
    if folder == "/etc/sudoers.d":
        return "sudo skips names with a dot" if "." in name else None
    is_drop_in = folder.startswith("/etc/systemd/") and folder.endswith(".d")
    ending = ".conf" if is_drop_in else lists.ENDINGS.get(folder, "")
    return None if name.endswith(ending) else f"its name must end with {ending}"


def _written(program: str, arguments: list[str]) -> list[str]:
    """Return the files that a command creates."""
    if program in (shell.WRITES, "tee"):
        return arguments
    if program in _COPIES and "-t" in arguments[:-1]:
        at = arguments.index("-t")
        arguments = [*arguments[:at], *arguments[at + 2 :], arguments[at + 1]]
    if program in _COPIES and arguments:
        *sources, target = (argument.rstrip("/") for argument in arguments)
        if target.endswith(("bin", "/systemd/system")):
            return [
                f"{target}/{_name(source)}" for source in sources if source[:1] not in "-0123456789"
            ]
        return [target]
    if program in ("curl", "wget"):
        pairs = pairwise(arguments)
        return [path for option, path in pairs if option.endswith(("o", "O", "--output"))]
    return []


def _with_parents(path: str) -> Iterator[str]:
    """Yield a path and its directories, without those at the top such as /etc."""
    yield path
    while len(path) <= _MAX_PATH and (path := path.rpartition("/")[0]).count("/") > 1:
        yield path


def _template(unit: str) -> str:
    """Return the name of a unit without its instance."""
    stem, at, rest = unit.partition("@")
    return f"{stem}@.{rest.rpartition('.')[2]}" if at else unit


def _real(path: str) -> str:
    return path.replace("/usr/local/", "/var/usrlocal/", 1)


def _name(path: str) -> str:
    return path.rpartition("/")[2]
