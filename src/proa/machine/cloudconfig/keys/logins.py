"""The values that give access: account names, passwords, SSH keys and sudo rules."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.parse import Items, Table, unbase64
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.types import (
    FILLED,
    NO,
    TEXT,
    accepts,
    list_of,
    mapping_of,
    matching,
    words_of,
)
from proa.machine.cloudconfig.document.values import NAME, is_hash, keys_in, password_fault

MAX_IMPORTS = 32
MAX_RULE = 1024
_PLACEHOLDER = 40
"""Examples shorten SSH keys to at most this length."""

_NOT_KEYS = (
    ("PRIVATE KEY|PuTTY-User-Key", "it is a private key: use the content of the .pub file"),
    ("BEGIN SSH2 PUBLIC", "convert it with: ssh-keygen -i -f FILE"),
    (r"^\S+\.pub$", "write the content of the file, not its name"),
    ("^AAAA", "start it with its type, such as ssh-ed25519"),
    ("[\xa0\t]", "it contains a no-break space or a tab"),
)
_UNFILLED = r"(?i)\$\{[\w.]+\}|\{\{.+\}\}|(\$|<)[a-z_ -]*pass(word|wd)?>?"
# Only the machine has visudo, which decides. These mistakes are common, and certain.
_SUDO_MISTAKES = (
    (r"^%?[\w.$-]+ +[\w.-]+ *=", "leave out the user's name"),
    (r"^[^/#]*\bNOPASSWD +[A-Z/]", "add a colon after NOPASSWD"),
    (r"^[^/#)]*\([^)]*$", "close the parenthesis"),
    (
        r"^\w+ *= *(\([^)]*\))? *([A-Z_]+: *)*(?!sudoedit|list|sha\d)[a-z]",
        "write keywords in upper case, and programs with their full path",
    ),
)


@accepts(TEXT)
def ACCOUNT(value: Value) -> str | None:
    has_password = ":" in value.word
    return matching(NAME, "a valid name", secret=has_password).read(value)


HASH = matching(is_hash, "a password hash; create one with: openssl passwd -6", secret=True)


@FILLED.then
def PLAIN_PASSWORD(value: Value, password: str) -> str | None:
    if fault := password_fault(password):
        value.reject(fault)
        return None
    if password[0] in "${<" and re.fullmatch(_UNFILLED, password):
        value.reject("is a variable of a template, which anybody can guess; fill it in")
        return None
    hint = "everybody who can read the document knows it; use a hash (openssl passwd -6)"
    value.advise(f"is a password in plain text: {hint}")
    return password


@TEXT.then
def _public_keys(value: Value, text: str) -> tuple[str, ...]:
    valid, invalid = keys_in(text)
    if invalid:  # do not show it, because it may be a private key
        causes = (f"; {cause}" for pattern, cause in _NOT_KEYS if re.search(pattern, text))
        value.advise(f"is not a public SSH key{next(causes, '')}; ignored")
    for line in valid:
        encoded = [word for word in line.split() if word.startswith("AAAA")]
        if len(encoded) > 1:
            value.advise("has several SSH keys in one line, and only the first works; use a list")
        elif "-cert-" not in line and _is_cut(encoded[0]):
            value.advise("is an incomplete SSH key; copy all of it, without line breaks")
    return valid


def _is_cut(encoded: str) -> bool:
    """Return whether a key ends within one of its fields, which start with their lengths."""
    data = unbase64(encoded) or b"\xff"
    at = 0
    while at < len(data):
        at += 4 + int.from_bytes(data[at : at + 4], "big")
    is_example = len(encoded) <= _PLACEHOLDER or "EXAMPLE" in encoded
    return at > len(data) and not is_example


_KEY_LIST = list_of(_public_keys, single=True)
_NAMED_KEYS = mapping_of(TEXT, _public_keys)


@accepts(_KEY_LIST, _NAMED_KEYS)
def SSH_KEYS(value: Value) -> tuple[str, ...]:
    if isinstance(value.node, Table):
        texts = tuple(keys for _, keys in _NAMED_KEYS.read(value) or ())
    else:
        texts = _KEY_LIST.read(value) or ()
    return tuple(dict.fromkeys(key for keys in texts for key in keys))


GITHUB = words_of(
    matching("[A-Za-z0-9-]{1,39}", "a valid GitHub username").then(lambda _, name: f"gh:{name}")
)
_IMPORTS = words_of(
    matching("gh:[A-Za-z0-9-]{1,39}|(lp:)?[a-z0-9][a-z0-9+.-]{0,63}", 'like "gh:name" or "lp:name"')
)


@accepts(_IMPORTS)
def IMPORT_IDS(value: Value) -> tuple[str, ...]:
    """As with ssh-import-id(1), a name without a prefix is Launchpad's."""
    if value.word and value.text() == "None":  # from cloud-init's own examples
        value.advise('"None" is ignored; remove the key')
        return ()
    names = _IMPORTS.read(value) or ()
    if len(names) > MAX_IMPORTS:
        value.reject(f"has more than {MAX_IMPORTS} names")
    return tuple(name if ":" in name else f"lp:{name}" for name in names[:MAX_IMPORTS])


@FILLED.then
def _rule(value: Value, text: str) -> str | None:
    """Read the rest of exactly one line of sudoers(5), after the user's name."""
    rule = text.strip()
    if "\xa0" in rule:
        value.reject("contains a no-break space")
    elif not rule.isprintable():
        value.reject("must be one line without tabs; use a list for more rules")
    elif len(rule) > MAX_RULE:
        value.reject(f"is longer than {MAX_RULE} characters")
    elif rule.endswith("\\"):
        value.reject("ends with a backslash, which would join it to the next line")
    elif "=" not in rule:
        value.reject(f'{value.quoted} is not a rule like "ALL=(ALL) NOPASSWD:ALL"')
    elif rule.replace(": ", ":") != "ALL=(ALL) NOPASSWD:ALL":  # most boots compile no pattern
        for pattern, advice in _SUDO_MISTAKES:
            if re.search(pattern, rule):
                value.advise(f"{value.quoted} is not a valid sudo rule; {advice}")
    if value.rejected and "!" in rule:
        value.advise("seems to forbid something, so the rules before it are ignored too")
        return "ALL=(ALL:ALL) !ALL"
    return None if value.rejected else rule


_RULES = list_of(_rule, single=True)


@accepts(_RULES)
def SUDO(value: Value) -> tuple[str, ...] | None:
    """Return the rules. They are empty only if the document denies sudo."""
    items = value.items() if isinstance(value.node, Items) else [value]
    if all(item.null or item.word in (*NO, "none", "0") for item in items):
        return ()
    return _RULES.read(value) or None


def is_sudoers_keyword(name: str) -> bool:
    """Return whether sudoers reads this name as an alias, as ALL or as a directive."""
    keywords = "[A-Z][A-Z0-9_]*|Defaults|(User|Runas|Host|Cmnd|Cmd)_Alias|[0-9]+"
    return re.fullmatch(keywords, name) is not None
