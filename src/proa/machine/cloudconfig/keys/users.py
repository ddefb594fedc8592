"""``users`` and ``user``: the keys of one account."""

from __future__ import annotations

from proa.machine.cloudconfig.changes import User
from proa.machine.cloudconfig.document.parse import Table, Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, look_up
from proa.machine.cloudconfig.document.types import (
    FILLED,
    FLAG,
    NO,
    PATH,
    TEXT,
    URL,
    YES,
    accepts,
    list_of,
    mapping_of,
    matching,
    number,
    one_of,
    table,
    words_of,
)
from proa.machine.cloudconfig.keys.logins import (
    ACCOUNT,
    GITHUB,
    HASH,
    IMPORT_IDS,
    MAX_IMPORTS,
    PLAIN_PASSWORD,
    SSH_KEYS,
    SUDO,
    is_sudoers_keyword,
)
from proa.wire.record import replace

CORE = "core"
"""The user in the image, who gets the top-level SSH keys and the cloud's."""
CORE_ID = 1000
MAX_ID = 2**32 - 2

# The groups of core in the image. Another default user gets them too.
_ROOT_GROUPS = ("sudo", "docker")
_LOG_GROUPS = ("systemd-journal", "adm")
_BASH = "/bin/bash"
_NO_LOGIN = "/usr/sbin/nologin"
_OTHER_SHELLS = ("zsh", "fish", "ksh", "mksh", "tcsh", "csh", "nu")
_RESTRICTED_SHELLS = ("rbash", "rssh", "git-shell", "true")
_PROGRAM = matching("(/[A-Za-z0-9_.+-]+)+", "the absolute path of a program")


def _denies_login(shell: str | None) -> bool:
    return (shell or "").strip().rpartition("/")[2] in ("nologin", "false")


def _is_restricted(shell: str | None) -> bool:
    return _denies_login(shell) or (shell or "").strip().rpartition("/")[2] in _RESTRICTED_SHELLS


@accepts(TEXT)
def _shell(value: Value) -> str | None:
    shell = _PROGRAM.read(value)
    if shell is None and _is_restricted(value.word):
        value.advise(f"seems to restrict logins; {_NO_LOGIN} is used")
        return _NO_LOGIN
    folder, _, program = (shell or "").rpartition("/")
    if folder in ("/bin", "/usr/bin") and program in _OTHER_SHELLS:
        value.advise(f'"{shell}" is not available on Proa; {_BASH} is used')
        return _BASH
    return shell


def _passwd_field(value: Value, text: str) -> str | None:
    if ":" in text or not text.isprintable():
        value.reject("must not contain colons or control characters")
        return None
    return text


@accepts(words_of(ACCOUNT), mapping_of(ACCOUNT, list_of(TEXT, single=True)))
def _groups(value: Value) -> tuple[str, ...] | None:
    if isinstance(value.node, Table):
        return tuple(name for key, _ in value.pairs() if (name := ACCOUNT.read(key)))
    return words_of(ACCOUNT).read(value)


@accepts(number(1, MAX_ID))
def _uid(value: Value) -> int | None:
    return None if value.word in NO else number(0 if value.translated else 1, MAX_ID).read(value)


_DAYS = number(-1, 99999)


@accepts(_DAYS)
def _inactive(value: Value) -> int | None:
    if value.plain and value.word in YES:  # in cloud-init's examples for years, without effect
        reason = "must be a number of days; ignored, as by cloud-init"
        value.advise(f"{reason}; to disable an account, set lock_passwd and no SSH keys")
        return None
    return None if value.word in NO else _DAYS.read(value)


@FILLED.then
def _expiry(value: Value, text: str) -> str | None:
    from datetime import date  # few documents have one

    try:
        day = date.fromisoformat(text)
    except ValueError:
        day = None
    if day is None or day.isoformat() != text:
        value.reject(f'{value.quoted} is not a date like "2030-12-31"')
        return None
    if day <= date.today():
        reason = "is in the past, so the user cannot log in, not even with an SSH key"
        value.advise(f"{text} {reason}; remove it or set a later date")
    return text


_REDIRECT = accepts(FLAG, one_of("default"))(
    lambda value: value.word == "default" or FLAG.read(value)
)


class UserKeys(Section):
    name = Key(
        ACCOUNT, "", "login name; `default` means `core`", required=True, mistaken=("username",)
    )
    passwd = Key(HASH, None, "hash from `openssl passwd -6`; cloud-init sets it only for new users")
    hashed_passwd = Key(HASH, None, "password hash; takes precedence over `passwd`")
    plain_text_passwd = Key(PLAIN_PASSWORD, None, "causes a warning; use a hash instead")
    lock_passwd = Key(
        FLAG,
        None,
        "disables password login. Unlike with cloud-init, a password works by default",
        mistaken=("lock", "locked"),
        strict=True,
        safe=lambda meant: None if meant is False else True,
    )
    ssh_authorized_keys = Key(SSH_KEYS, (), "public SSH keys", mistaken=("ssh_keys",))
    ssh_import_id = Key(IMPORT_IDS, (), "SSH keys from GitHub (`gh:name`) or Launchpad (`lp:name`)")
    coreos_ssh_import_github = Key(GITHUB, (), "SSH keys from GitHub")
    coreos_ssh_import_github_users = coreos_ssh_import_github
    coreos_ssh_import_url = Key(URL, "", "SSH keys from an http or https URL")
    ssh_redirect_user = Key(
        _REDIRECT, False, "the cloud's SSH keys only print which user to use", strict=True
    )
    sudo = Key(
        SUDO,
        None,
        "sudo rules, checked with `visudo`; `false` or `null` for none",
        bare=True,
        safe=lambda meant: () if meant == () else None,
    )
    gecos = Key(TEXT.then(_passwd_field), None, "comment")
    homedir = Key(PATH.then(_passwd_field), None, "home directory")
    primary_group = Key(ACCOUNT, None, "the user's main group")
    groups = Key(_groups, None, "supplementary groups")
    create_groups = Key(FLAG, True, "creates missing groups, unlike CoreOS")
    shell = Key(
        _shell,
        None,
        "absolute path; `/bin/bash` replaces shells that Proa lacks, such as zsh",
        safe=lambda meant: meant if _is_restricted(meant) else None,
    )
    no_create_home = no_user_group = no_log_init = system = Key(FLAG, False, "option of `useradd`")
    uid = Key(_uid, None, "user ID")
    expiredate = Key(
        _expiry,
        None,
        "the day on which all logins stop, such as `2030-12-31`",
        mistaken=("expires", "expiry"),
        strict=True,
        safe=lambda meant: meant,
    )
    inactive = Key(_inactive, None, "days until an expired password locks the account", strict=True)
    doas = Ignored("Proa has no doas; use sudo")
    snapuser = Ignored("Proa has no snap")
    selinux_user = Ignored("Proa has no SELinux")
    chpasswd = ssh_pwauth = disable_root = packages = runcmd = write_files = Ignored(
        "it belongs on the top level, not under a user"
    )


def _allows_all(rules: tuple[str, ...]) -> bool:
    """Return whether sudo rules let a user run every program."""
    return any(rule.endswith("ALL") for rule in rules) and "!" not in "".join(rules)


def _user(keys: UserKeys) -> User:
    name = CORE if keys.name == "default" and not keys.at("name").translated else keys.name
    github = (*keys.coreos_ssh_import_github, *keys.coreos_ssh_import_github_users)
    sources = filter(None, (*keys.ssh_import_id, *github, keys.coreos_ssh_import_url))
    user = replace(
        User(**{key: value for key, value in keys.values().items() if key in User.__match_args__}),
        name=name,
        passwd=keys.hashed_passwd or keys.passwd,
        plain_text_passwd=None if keys.hashed_passwd else keys.plain_text_passwd,
        ssh_import=tuple(dict.fromkeys(sources))[:MAX_IMPORTS],
    )
    if user.ssh_redirect_user and (user.ssh_authorized_keys or user.ssh_import):
        keys.at("ssh_redirect_user").reject("allows no logins, so the user cannot have SSH keys")
    if keys.sudo == () and (name == CORE or "sudo" in user.groups):
        reason = f"has no effect: {name} is in the group sudo"
        keys.at("sudo").advise(f"{reason}; use an account that is not")
    if name in (CORE, "root") and _denies_login(user.shell):
        reason = f"has no effect: {name} exists already"
        keys.at("shell").advise(f"{reason}; run 'usermod --shell {_NO_LOGIN} {name}' in a script")
    if user.sudo and is_sudoers_keyword(name):
        reason = f'cannot be for a user "{name}": the word has another meaning in sudoers'
        keys.at("sudo").reject(reason)
        user = replace(user, sudo=())
    if user.uid == CORE_ID and name != CORE:
        keys.at("uid").advise(f"is that of {CORE}, so {name} cannot be created; use another one")
    # Documents for several systems list wheel and admin in addition.
    if "sudo" not in user.groups and not _allows_all(user.sudo):
        keys.whole.problems.survey.member(keys.at("primary_group").advise, user.primary_group or "")
        for group in user.groups:
            keys.whole.problems.survey.member(keys.at("groups").advise, group)
    return user


@ACCOUNT.then
def _just_named(value: Value, name: str) -> User | None:
    if name == "default":  # the user in the image, who exists already
        return None
    if name.lower() == "default":
        value.advise(f'"{name}" creates a user of this name; for {CORE}, write it in lower case')
    return User(name)


_USER = table(UserKeys, _user)


@accepts(_USER, TEXT)
def _listed(value: Value) -> tuple[User, ...] | None:
    if isinstance(value.node, Text):
        return words_of(_just_named).read(value)
    return (user,) if (user := _USER.read(value)) else None


def _mapped(name: Value, value: Value) -> User | None:
    if name.word == "name" and value.word not in ("", "0", "1", *YES, *NO):
        value.reject('is not in a list; start each user with "- name:"')
        return None
    if isinstance(value.node, Text):
        return _just_named.read(name) if FLAG.read(value) else None
    keys = UserKeys(value, look_up(value, UserKeys) | {"name": name})
    return None if keys.missing or value.rejected else _user(keys)


@accepts(list_of(_listed), mapping_of(ACCOUNT, _listed), TEXT)
def USERS(value: Value) -> tuple[User, ...]:
    if isinstance(value.node, Table):
        return tuple(user for pair in value.pairs() if (user := _mapped(*pair)))
    return tuple(user for some in list_of(_listed, single=True).read(value) or () for user in some)


@accepts(_USER, TEXT)
def DEFAULT_USER(value: Value) -> User | None:
    """Read a user who gets the groups and the shell of core, unless the document says otherwise."""
    entries = {"name": value} if isinstance(value.node, Text) else look_up(value, UserKeys)
    keys = UserKeys(value, entries)
    if keys.missing:
        if "name" in entries and isinstance(value.node, Table):
            value.reject("has no valid name")
        elif not value.rejected:  # as with cloud-init, this means the user in the image
            value.advise(f"has no name; ignored; {CORE} stays the default user")
        return None
    user = User(keys.name) if isinstance(value.node, Text) else _user(keys)
    if user.name in (CORE, "root"):
        return user
    if keys.groups is None:
        limited = keys.is_wrong("groups") or not (keys.sudo is None or _allows_all(keys.sudo))
        user = replace(user, groups=_LOG_GROUPS if limited else (*_ROOT_GROUPS, *_LOG_GROUPS))
    return replace(user, shell=user.shell or _BASH)
