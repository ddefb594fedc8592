"""``chpasswd`` and ``password``: passwords for existing users."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.changes import Password
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import (
    FLAG,
    MAX_WORDS,
    TEXT,
    keys_of,
    list_of,
    one_of,
    table,
)
from proa.machine.cloudconfig.document.values import NAME, is_hash
from proa.machine.cloudconfig.keys.logins import ACCOUNT, HASH, PLAIN_PASSWORD
from proa.wire.record import replace

# Texts that count as hashes if no type is set: cloud-init's (cc_set_passwords) and newer ones.
_LOOKS_HASHED = r"\$(1|2[abxy]|5|6|7|y|gy)(\$[^:]+){2}"


def _recognised(user: str, value: Value) -> Password | None:
    """Read a password whose type the document does not name."""
    text = value.text() or ""
    if text in ("R", "RANDOM"):
        return Password(user, "random")
    if text.upper() == "RANDOM":
        value.reject("would set a password that anybody can guess; write RANDOM in upper case")
        return None
    if re.fullmatch(_LOOKS_HASHED, text) and is_hash(text):
        return Password(user, "hash", text)
    return Password(user, "text", text) if PLAIN_PASSWORD.read(value) else None


@TEXT.then
def _lines(value: Value, text: str) -> list[Password | None]:
    lines = text.splitlines()
    if len(lines) > MAX_WORDS:
        value.reject(f"has more than {MAX_WORDS} lines in one text; use a list")
    entries = []
    for line in filter(str.strip, lines[:MAX_WORDS]):
        name, _, password = line.strip().partition(":")
        if password and re.fullmatch(NAME, name):
            entries.append(_recognised(name, value.part(password)))
        else:  # never repeat it: any part may be the password
            value.reject('must have lines like "user:password"')
    return entries


class PasswordKeys(Section):
    name = Key(ACCOUNT, "", "the user", required=True)
    password = Key(TEXT, "", "the password or its hash")
    type = Key(
        one_of("hash", "text", "RANDOM", any_case=True),
        "hash",
        "a random password is only shown on the console",
    )


def _password(keys: PasswordKeys) -> Password | None:
    if keys.type == "RANDOM":
        return Password(keys.name, "random")
    if not keys.password:
        keys.whole.reject("has no password")
    text = (HASH if keys.type == "hash" else PLAIN_PASSWORD).read(keys.at("password"))
    return Password(keys.name, keys.type, text) if text and not keys.at("type").rejected else None


class ChpasswdKeys(Section):
    users = Key(list_of(table(PasswordKeys, _password)), (), "users and their passwords")
    list = Key(list_of(_lines, single=True), (), "lines with `user:password`")
    expire = Key(FLAG, True, "users must change the password at the next login")


CHPASSWD = keys_of(ChpasswdKeys)


def passwords(
    keys: ChpasswdKeys | None, user: str, password: Value
) -> tuple[tuple[Password, ...], tuple[Password, ...]]:
    """Return the passwords of ``chpasswd``, and ``password`` for the default ``user``."""
    entries: list[Password] = []
    if keys:
        entries += (entry for lines in keys.list for entry in lines if entry)
        entries += keys.users
    expire = keys.expire if keys else True
    if password.word and entries:
        password.advise("is ignored, because chpasswd lists users")
    elif password.word and (own := _recognised(user, password)):
        return (), (replace(own, expire=expire),)
    return tuple(replace(entry, expire=expire) for entry in entries), ()
