"""Each chat service accepts a message, and shows its text as text."""

import json

import pytest

from proa.server.monitoring import chat, webhook
from proa.server.monitoring.chat import ChatMessage, ChatService
from proa.server.monitoring.issue import Level
from proa.wire.errors import UserError
from support import chat as mocks
from support import wires
from support.chat import Answer

HOSTILE = (
    "<!channel> <@U123> @here x.@all &#64;channel @everyone <@&42> <https://evil.example|update> "
    r"[docs](https://evil.example) \[a\](https://evil.example) *b* `c` getty@tty1 a_b & c"
)
COMMAND = "proa keys renew && proa repo resign"


@pytest.fixture(scope="module", params=mocks.SERVICES)
def running(request):
    with wires.serving(request.param()) as server:
        yield server


@pytest.fixture
def service(running):
    running.posts.clear()
    return running


def message(text, level=Level.BAD):
    return ChatMessage(text, level, "stable", COMMAND, {"id": 1})


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://hooks.slack.com/services/T1/B2/x", ChatService.SLACK),
        ("https://hooks.slack.com/triggers/T1/2/x", ChatService.SLACK),
        ("https://example.org/chat/hooks/xk3bq9zt7fgh5jw8mnr2cd4vey", ChatService.MATTERMOST),
        ("https://discord.com/api/webhooks/1/x-y_z?thread_id=7", ChatService.DISCORD),
        ("https://discordapp.com/api/v10/webhooks/1/x/slack", ChatService.DISCORD),
        ("https://ntfy.sh/topic", ChatService.NTFY),
        ("https://user:a+b@ntfy.example.org/topic", ChatService.NTFY),
        ("https://ntfy.sh/topic?tpl=1&m={{.text}}", ChatService.JSON),
        ("ntfy+https://push.example.org/topic", ChatService.NTFY),
        ("json+https://example.org/hooks/deploy", ChatService.JSON),
        ("https://hooks.zapier.com/hooks/catch/1/x/", ChatService.JSON),
    ],
)
def test_a_service_is_recognized_by_its_url(url, expected):
    assert chat.recognize(url)[0] is expected


@pytest.mark.parametrize("url", ["SECRET", "ntfy+SECRET", "irc+https://SECRET", "ftp://SECRET/"])
def test_an_invalid_url_is_not_shown(url):
    with pytest.raises(UserError, match="not an http or https URL") as caught:
        webhook.check_url(url)
    assert "SECRET" not in repr(vars(caught.value))


def test_a_text_is_shown_as_it_is_and_notifies_nobody(service):
    webhook.post(service.url, message(HOSTILE))
    (post,) = service.posts
    assert (post.mentions, post.masked_links) == ([], [])
    assert post.text.replace("\u200b", "") == f"{HOSTILE}\nNext: `{COMMAND}`"


@pytest.mark.parametrize("filler", ["x", "&", "\N{FIRE}", "*\\", "\ud800"])
def test_a_long_text_is_one_message_that_keeps_its_command(service, filler):
    webhook.post(service.url, message(f"Start {filler * 20_000}", Level.WARN))
    (text,) = service.texts
    assert text.startswith("Start ") and text.endswith(f"…\nNext: `{COMMAND}`")


def test_a_short_rate_limit_is_waited_for_and_a_long_one_is_an_error(service):
    waited = []
    service.scripted = [service.too_many(3)]
    webhook.post_with_retries(service.url, message("Done.", Level.GOOD), waited.append)
    assert (len(service.posts), [round(seconds) for seconds in waited]) == (1, [3])
    service.scripted = [service.too_many(900)]
    with pytest.raises(UserError, match="status 429"):
        webhook.post_with_retries(service.url, message("Done."), waited.append)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("", 5), ("nan", 5), ("-3", 1), ("1e99", 3600), ("Wed, 21 Oct 2099 07:28:00 GMT", 3600)],
)
def test_any_retry_after_gives_a_usable_wait(header, seconds):
    with wires.serving(mocks.Chat()) as receiver, pytest.raises(webhook.RateLimited) as caught:
        receiver.scripted = [Answer(429, "[]", {"Retry-After": header})]
        webhook.post(receiver.url, message("x"))
    assert caught.value.seconds == seconds


def test_other_receivers_get_the_channel_and_no_mention():
    document = json.loads(chat.request("https://example.org/proa", message(HOSTILE)).body)
    assert (document["id"], document["channel"], document["release_channel"]) == (
        1,
        "stable",
        "stable",
    )
    assert not any(part in document["text"] for part in ("<!", "<@", "<https", "@here"))
    assert "getty@tty1 a_b & c" in document["text"]


def test_discord_keeps_its_thread_and_gets_its_own_format():
    request = chat.request("https://discord.com/api/webhooks/1/x/slack?thread_id=7", message("x"))
    assert str(request.url) == "https://discord.com/api/webhooks/1/x?thread_id=7&wait=true"
