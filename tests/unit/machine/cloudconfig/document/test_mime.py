"""MIME messages are split as by Python's own library, with line numbers."""

from __future__ import annotations

import email
from email.message import Message
from email.mime.application import MIMEApplication
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText

from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.document.mime import Leaf, is_mime, split

texts = st.text(st.sampled_from("a:-#=\n \t\u00e4"), max_size=40)
leaves: st.SearchStrategy[Message] = st.one_of(
    st.builds(MIMEText, texts, st.sampled_from(["plain", "cloud-config"]), st.just("utf-8")),
    st.builds(
        MIMEText,
        st.text(st.sampled_from("a:-#=\n \t"), max_size=40),
        st.just("x-shellscript"),
        st.just("us-ascii"),
    ),
    st.builds(MIMEApplication, st.binary(max_size=40)),
)


def multipart(parts: list[Message]) -> Message:
    message = MIMEMultipart()
    for number, part in enumerate(parts):
        if number % 2:
            part["Content-Disposition"] = f'attachment; filename="{number}.sh"'
        message.attach(part)
    return message


messages = st.lists(
    leaves | st.lists(leaves, min_size=1, max_size=3).map(multipart), min_size=1, max_size=4
).map(multipart)


def leaves_of(data: bytes) -> list[Leaf]:
    leaves = list(split(data))
    assert all(isinstance(leaf, Leaf) for leaf in leaves)
    return [leaf for leaf in leaves if isinstance(leaf, Leaf)]


@given(messages, st.sampled_from([b"\n", b"\r\n"]))
def test_parts_are_the_same_as_those_of_the_email_package(
    message: Message, line_end: bytes
) -> None:
    data = message.as_bytes().replace(b"\n", line_end)
    assert is_mime(data)
    expected = [part for part in email.message_from_bytes(data).walk() if not part.is_multipart()]
    leaves = leaves_of(data)
    assert [leaf.content_type for leaf in leaves] == [part.get_content_type() for part in expected]
    assert [leaf.name for leaf in leaves] == [part.get_filename("") for part in expected]
    assert [leaf.content for leaf in leaves] == [part.get_payload(decode=True) for part in expected]


@given(messages)
def test_line_numbers_of_parts_are_correct(message: Message) -> None:
    data = message.as_bytes()
    lines = data.split(b"\n")
    for leaf in leaves_of(data):
        assert lines[leaf.head_line - 2].startswith(b"--")
        assert lines[leaf.head_line - 1].lower().startswith(b"content-type: ")
        if leaf.lines_before is not None:
            rest = b"\n".join(lines[leaf.lines_before :])
            assert rest.startswith(leaf.content)
