"""Post a message to a webhook. No error shows the URL, because it contains a secret."""

from __future__ import annotations

import contextlib
import email.utils
import json
import math
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus

import httpx

from proa import __version__
from proa.server.monitoring import chat
from proa.server.monitoring.chat import ChatMessage
from proa.wire.errors import UserError

TIMEOUT_SECONDS = 10
LONGEST_WAIT = 3600
"""The most seconds that a receiver can ask to wait."""

_DEFAULT_WAIT = 5
_ATTEMPTS = 3
_LONGEST_WAIT = 60
# These are not about the message.
_UNAVAILABLE = (
    HTTPStatus.REQUEST_TIMEOUT,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
)


class Rejected(UserError):
    """The receiver has not accepted this message. It may accept others."""


class Unreachable(UserError):
    """The receiver accepts no message at present."""


class RateLimited(UserError):
    """The receiver asks to wait for some ``seconds``."""

    def __init__(self, seconds: float) -> None:
        super().__init__("the webhook has answered with status 429, too many requests")
        self.seconds = seconds


def check_url(url: str) -> None:
    """Raise :class:`UserError` unless messages can be sent to a URL."""
    chat.recognize(url)


def post(url: str, message: ChatMessage) -> None:
    """Send a message once, or raise one of this module's errors."""
    request = chat.request(url, message)
    try:
        with httpx.stream(
            "POST",
            request.url,
            content=request.body,
            headers={"User-Agent": f"Proa/{__version__}", **request.headers},
            timeout=TIMEOUT_SECONDS,
            # Trust this host's authorities, which may include that of a company.
            verify=ssl.create_default_context() if request.url.scheme == "https" else False,
        ) as answer:
            if answer.status_code == HTTPStatus.TOO_MANY_REQUESTS:
                raise RateLimited(_wait(answer))
    except (httpx.HTTPError, UnicodeError) as error:
        raise Unreachable(f"cannot reach the webhook: {type(error).__name__}") from None
    if not answer.is_success:
        failure = Unreachable if answer.status_code in _UNAVAILABLE else Rejected
        raise failure(f"the webhook has answered with status {answer.status_code}")


def post_with_retries(
    url: str, message: ChatMessage, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Send a message, and wait if the receiver asks for a short pause."""
    for _ in range(_ATTEMPTS - 1):
        try:
            post(url, message)
        except RateLimited as error:
            if error.seconds > _LONGEST_WAIT:
                raise
            sleep(error.seconds)
        else:
            return
    post(url, message)


def _wait(answer: httpx.Response) -> float:
    """Return the seconds that an answer with status 429 asks to wait."""
    seconds = _header_seconds(answer.headers.get("Retry-After", ""))
    if seconds is None:
        with contextlib.suppress(ValueError, TypeError, KeyError, OverflowError, RecursionError):
            start = next(answer.iter_bytes(1024), b"")
            seconds = float(json.loads(start)["retry_after"])  # as Discord has it
    if seconds is None or math.isnan(seconds):
        return _DEFAULT_WAIT
    return min(max(seconds, 1), LONGEST_WAIT)


def _header_seconds(value: str) -> float | None:
    with contextlib.suppress(ValueError):
        return float(value)
    with contextlib.suppress(ValueError, TypeError):
        return (email.utils.parsedate_to_datetime(value) - datetime.now(UTC)).total_seconds()
    return None
