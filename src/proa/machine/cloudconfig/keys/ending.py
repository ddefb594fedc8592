"""``phone_home``, ``final_message`` and ``power_state``: the last steps, when the machine is up."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.changes import Home, Power
from proa.machine.cloudconfig.document.parse import Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import (
    FILLED,
    NO,
    TEXT,
    YES,
    accepts,
    list_of,
    matching,
    number,
    one_of,
    table,
)
from proa.machine.cloudconfig.keys.commands import HOST_COMMAND, quote

MAX_DELAY = 60 * 24 * 365
"""Minutes; a year."""
POSTS = ("pub_key_rsa", "pub_key_ecdsa", "pub_key_ed25519", "instance_id", "hostname", "fqdn")


def _is_delay(text: str) -> bool:
    return text == "now" or bool(re.fullmatch(r"\+?[0-9]{1,6}", text) and int(text) <= MAX_DELAY)


@HOST_COMMAND.then
def _condition(value: Value, command: tuple[str, ...] | str) -> bytes | bool:
    """Return the answer, or the script that gives it."""
    if value.plain and value.word in (*YES, *NO):
        return value.word in YES
    if isinstance(command, str):
        return f"#!/bin/sh\n{command}\n".encode()
    return f"#!/bin/sh\nexec {' '.join(map(quote, command))}\n".encode() if command else True


_DELAY = matching(_is_delay, '"now" or minutes like 5 or +5')
_SECONDS = matching(r"[0-9]{1,9}(\.[0-9]{0,9})?", "a number of seconds")


class PowerKeys(Section):
    mode = Key(one_of("halt", "poweroff", "reboot"), "", "what to do", required=True)
    # Strict, because the machine could shut down too early.
    delay = Key(_DELAY, "now", "`now`, or a number of minutes", strict=True)
    condition = Key(_condition, True, "true, false, or a command that must succeed", strict=True)
    message = Key(TEXT, "", "message for users who are logged in")
    timeout = Key(_SECONDS, None, "no effect")


def _power(keys: PowerKeys) -> Power | None:
    if not keys.condition:
        return None
    delay = "now" if keys.delay == "now" else f"+{int(keys.delay)}"
    script = keys.condition if isinstance(keys.condition, bytes) else None
    return Power(keys.mode, delay, " ".join(keys.message.split()), script)


@FILLED.then
def _field(value: Value, name: str) -> str:
    if name not in POSTS:
        value.advise(f'{value.quoted} is not one of {", ".join(POSTS)}; "N/A" is sent')
    return name


@accepts(list_of(_field), one_of("all"))
def _post(value: Value) -> tuple[str, ...]:
    if isinstance(value.node, Text):
        return POSTS if matching("all", '"all" or a list').read(value) else ()
    return tuple(dict.fromkeys(list_of(_field).read(value) or ()))


_URL = matching(
    r"https?://[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=%{}-]{1,2000}",
    "an http or https address",
    secret=True,
)


class HomeKeys(Section):
    url = Key(_URL, "", "http or https URL; may contain `$INSTANCE_ID`", required=True)
    post = Key(_post, POSTS, "the fields to send")
    tries = Key(number(1, 100), 10, "number of attempts, up to 100")


_HOME = table(HomeKeys, lambda keys: Home(keys.url, keys.post, keys.tries))


class EndingKeys(Section):
    phone_home = Key(_HOME, None, "sends a POST request; a failure is retried at the next boot")
    final_message = Key(
        TEXT, "", "printed at every boot, with `$version`, `$timestamp`, `$uptime`, `$datasource`"
    )
    power_state = Key(table(PowerKeys, _power), None, "powers off or reboots the machine once")
