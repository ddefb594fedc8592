"""The keys and values of update.conf. Nothing here touches a machine."""

from __future__ import annotations

import re
from collections.abc import Mapping

from proa.machine.system import conf

LOCKSMITHD = "locksmithd.service"
STRATEGIES = ("reboot", "quiet", "etcd-lock", "fleet-lock", "best-effort", "off")
PAYLOADS = ("auto", "full", "image")

_START = "REBOOT_WINDOW_START"
_LENGTH = "REBOOT_WINDOW_LENGTH"
_LOCKSMITH = ("REBOOT_STRATEGY", _START, _LENGTH, f"LOCKSMITHD_{_START}", f"LOCKSMITHD_{_LENGTH}")
_ALL = (
    "SERVER",
    "GROUP",
    "PAYLOAD",
    "DOWNLOAD_RATE",
    "HEALTH_TIMEOUT",
    "MACHINE_ALIAS",
    "REBOOT_DELAY",
    "REBOOT_HOOK_TIMEOUT",
    "REBOOT_WINDOWS",
    "FLEET_LOCK",
    *_LOCKSMITH,
)
PLACES = {
    "/etc/proa/update.conf": _ALL,
    "/etc/coreos/update.conf": _ALL,
    "/etc/proa/fleet/update.conf": _ALL,  # from `proa install`
    # The server and the group in the files of other systems have no releases of Proa.
    "/etc/flatcar/update.conf": _LOCKSMITH,
    LOCKSMITHD: _LOCKSMITH,
    "/usr/share/coreos/update.conf": _LOCKSMITH,
    "/usr/share/flatcar/update.conf": _LOCKSMITH,
    "/usr/share/proa/update.conf": _ALL,
}
"""The keys that count in each place. The first place that sets a key wins."""

_RIGHT_PLACE = {
    **dict.fromkeys(_ALL, "/etc/proa/update.conf"),
    **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"), "/etc/proa/proxy.conf"),
    **{
        f"LOCKSMITHD_{name}": "coreos.locksmith in the cloud-config"
        for name in ("ENDPOINT", "ETCD_CAFILE", "ETCD_CERTFILE", "ETCD_KEYFILE")
    },
}


def parse(path: str, content: bytes) -> tuple[dict[str, str], list[str]]:
    """Return the settings in one of the files, and warnings about its other lines."""
    values, warnings = conf.parse(content, _RIGHT_PLACE)
    misplaced = (key for key in values if key not in PLACES[path])
    warnings += (f"{key} has no effect here; set it in {_RIGHT_PLACE[key]}" for key in misplaced)
    return normalized(path, values), warnings


def normalized(place: str, assignments: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that count in a place, with one name and one spelling for each."""
    values = {key: text.strip() for key, text in assignments.items() if key in PLACES[place]}
    for key in (_START, _LENGTH):
        if text := values.pop(f"LOCKSMITHD_{key}", ""):  # locksmith prefers these names
            values[key] = text
    for key in ("REBOOT_STRATEGY", "PAYLOAD", "SERVER"):
        if (word := values.get(key, "").lower()) in (*STRATEGIES, *PAYLOADS, "disabled"):
            values[key] = word
    return values


def problem(key: str, text: str) -> str:
    """Return what is wrong with a value, or "". For reboot windows, see :func:`windows`."""
    match key:
        case _ if not text or (key, text) == ("SERVER", "disabled"):
            return ""
        case "SERVER" if re.fullmatch(r"(static\+https?://|(static\+)?file:///)[!-~]+", text):
            return ""
        case "SERVER" | "FLEET_LOCK" if not re.fullmatch("(?ai)https?://[!-~]+", text):
            return f"{key} is not an http or https URL"  # it may contain a password
        case "REBOOT_STRATEGY" if text not in STRATEGIES:
            expected = f"one of {', '.join(STRATEGIES)}; using off"
        case "PAYLOAD" if text not in PAYLOADS:
            expected = f"one of {', '.join(PAYLOADS)}; using auto"
        case "REBOOT_DELAY" | "HEALTH_TIMEOUT" | "REBOOT_HOOK_TIMEOUT" if not (
            re.fullmatch("[0-9]{1,12}", text) and int(text) <= 86400
        ):
            expected = "a number of seconds up to 86400; using the default"
        case "DOWNLOAD_RATE" if text != "0" and rate(text) < 1024:
            expected = "a rate of at least 1024 bytes per second, such as 500K or 2M"
        case _:
            return ""
    return f"{key}={text} is not {expected}"


def rate(text: str) -> int:
    """Return a rate like ``500K`` in bytes per second, or 0 if it is invalid."""
    match = re.fullmatch("([0-9]{1,12})([KMG]?)", text.upper())
    return int(match[1]) << {"": 0, "K": 10, "M": 20, "G": 30}[match[2]] if match else 0


def windows(values: Mapping[str, str]) -> tuple[list[tuple[str, float]], str]:
    """Return the start and the seconds of each reboot window, and what is wrong with them.

    ``REBOOT_WINDOWS`` has several, such as ``Sat 02:00 Europe/Berlin +2h; Mon..Fri 04:00 +30m``.
    """
    start = values.get(_START)
    length = values.get(_LENGTH)
    if bool(start) != bool(length):
        return [], f"{_START} and {_LENGTH} need each other"
    texts = [f"{start} +{length}" if start else "", *values.get("REBOOT_WINDOWS", "").split(";")]
    result = []
    for text in filter(None, map(str.strip, texts)):
        start, _, length = text.rpartition("+")
        seconds = _duration(length.strip().lower())
        if not start or start.startswith("-") or not seconds:
            return [], f"the reboot window {text} is invalid"
        result.append((" ".join(start.split()), seconds))
    return result, ""


def _duration(text: str) -> float:
    """Return one of Go's durations, such as ``1h30m``, in seconds, or 0 if it is invalid."""
    part = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(h|ms|m|s)"
    if not re.fullmatch(f"({part}){{1,4}}", text):
        return 0
    units = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
    return sum(float(number) * units[unit] for number, unit in re.findall(part, text))


def never_opens(start: str) -> str:
    """Return the warning for a window whose start systemd does not understand."""
    return f'the reboot window "{start}" never opens; write it like "Sun 04:00 Europe/Berlin"'


# Checks for documents, which are also validated where there is no systemd.


def check(path: str, content: bytes) -> list[str]:
    """Return warnings about a file with this content, if it is one of the :data:`PLACES`."""
    if path not in PLACES:
        return []
    values, warnings = parse(path, content)
    warnings += filter(None, map(problem, values, values.values()))
    return warnings + check_windows(values)


def check_windows(values: Mapping[str, str]) -> list[str]:
    """Return warnings about the reboot windows in these settings."""
    parsed, invalid = windows(values)
    if invalid:
        return [invalid]
    return [never_opens(start) for start, _ in parsed if not _may_be_event(start)]


def _may_be_event(text: str) -> bool:
    """Return False if a text is certainly not a calendar event (systemd.time(7))."""
    day = "(mon|tue|wed|thu|fri|sat|sun|(mon|tues|wednes|thurs|fri|satur|sun)day)"
    days = rf"(?i:{day}((,|\.\.|-){day})*,?) "
    date = r"[\d*,./]+([-~][\d*,./]+){1,2} "
    hours = _list_or_range(r"([01]?\d|2[0-3])")
    minutes = _list_or_range(r"[0-5]?\d")
    time = rf"{hours}:{minutes}(:[\d*,./]+)? "
    keywords = r"(?i:(minute|hour|dai|week|month|quarter|year|(semi|bi)?-?annual)ly|@\d+) "
    zone = r"((?i:utc)|GB|NZ|[A-Z]{3}|[A-Z][\w/+-]{3,}) "
    event = rf"(?a)({keywords}|({days})?({date})?({time})?)(?<= )({zone})?"
    return re.fullmatch(event, re.sub(r"\b0+(?=\d)", "", f"{text} ")) is not None


def _list_or_range(number: str) -> str:
    """Return the pattern of a field of a calendar event, such as ``1,5..8`` or ``0/15``."""
    return rf"(\*|{number}((,|\.\.){number}|/\d+)*)"
