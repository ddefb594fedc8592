"""Find the commands in a shell script. This is enough for hints; it is not a shell."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

SHELLS = ("sh", "bash", "dash")
WRITES = ">"
"""Stands for the program in a redirection: ``[WRITES, path]``."""

_MAX_LENGTH = 64 * 1024
_MAX_DEPTH = 4
_QUOTED = r"""'[^']*'?|"(?:\\.|[^"\\])*"?|\\."""
_PIECE = (
    rf"""(?s)#[^\n]*|\(\([^\n)]*\)\)|[<>]+[-&]?|;;|[\n;&|()`]|(?:{_QUOTED}|[^\s;&|()`<>'"\\])+"""
)
_KEYWORDS = ("if", "then", "elif", "else", "while", "until", "do", "!", "{")
# Programs that run their arguments, and their options that take a value.
_WRAPPERS = {
    **dict.fromkeys(("exec", "nohup", "time", "setsid", "timeout", "nice"), ()),
    "sudo": ("-u", "-iu", "-Hu", "-Eu", "-g", "--user", "--group"),
    "env": ("-u", "-C"),
    "xargs": ("-I",),
}


def commands(script: str, depth: int = 0) -> Iterator[list[str]]:
    """Yield the words of each command that runs on the machine itself, without quotes."""
    if depth > _MAX_DEPTH:
        return
    for words in _split(script[:_MAX_LENGTH].replace("\\\n", "") + "\n"):
        for word in words:
            if '"' in word and not word.startswith("'"):
                for inner in re.findall(r"(?<!\\)\$\(([^()]+)\)", word):
                    yield from commands(inner, depth + 1)
        yield from unwrap([_unquote(word) for word in words], depth)


def unwrap(words: Sequence[str], depth: int = 0) -> Iterator[list[str]]:
    """Yield a command without ``sudo`` and the like, and what it passes to a shell."""
    start = 0
    takes_value: Sequence[str] = ()
    while start < len(words):
        word = words[start]
        name = word.rpartition("/")[2]
        if name == "cloud-init-per":
            start += 2
        elif name in _WRAPPERS:
            takes_value = _WRAPPERS[name]
        elif word in takes_value:
            start += 1
        elif not (word in _KEYWORDS or "=" in word or word[:1] in "-0123456789"):
            break
        start += 1
    else:
        return
    yield list(words[start:])
    if name in (*SHELLS, "su", "runuser"):
        for option, script in zip(words[start:], words[start + 1 :], strict=False):
            if option.startswith("-") and option.endswith("c"):
                yield from commands(script, depth + 1)
    if depth > _MAX_DEPTH:
        return
    if name == "runuser" and "--" in words[start:]:
        yield from unwrap(words[words.index("--", start) + 1 :], depth + 1)
    elif name == "machinectl" and "shell" in words[start + 1 : start + 2]:
        yield from unwrap(words[start + 3 :], depth + 1)


def runs_input(words: Sequence[str]) -> bool:
    """Return whether a command is a shell that runs the output of the command before it."""
    name, *arguments = words
    if name.rpartition("/")[2] not in SHELLS:
        return False
    for argument in arguments:
        if not argument.startswith("-"):
            return argument.startswith(("$(", "`", "/dev/stdin"))
        if argument == "-" or (not argument.startswith("--") and "s" in argument):
            return True
    return True


def _split(script: str) -> Iterator[list[str]]:
    """Yield the simple commands and the redirections. A definition is ``["function", name]``."""
    pieces = re.compile(_PIECE)
    words: list[str] = []
    outer: list[tuple[str, list[str]]] = []  # what ends each subshell, and the words before it
    position = 0
    previous = ""
    here_document = ""
    in_pattern = False
    while match := pieces.search(script, position):
        piece = match[0]
        position = match.end()
        if piece.startswith(("#", "((", "<", ">")):
            pass
        elif previous in ("<<", "<<-"):
            here_document = _unquote(piece)
        elif previous.startswith(("<", ">")) and piece != "(":
            if previous in (">", ">>"):
                yield [WRITES, piece]
            elif previous == "<":
                yield ["cat", piece]
        elif in_pattern:
            in_pattern = piece not in (")", "esac")
        elif piece == ";;" or (piece == "in" and "case" in words[-2:-1]):
            yield words
            words = []
            in_pattern = True
        elif outer and piece == outer[-1][0]:
            yield words
            words = outer.pop()[1]
            if previous == "(":
                yield ["function", *words[-1:]]
                words = []
        elif piece == "(" and previous.endswith("="):  # the values of an array
            position = script.find(")", position) + 1 or len(script)
        elif piece in "(`":
            outer.append((")" if piece == "(" else "`", words))
            words = []
        elif piece in "\n;&|)":
            yield words
            words = []
            if piece == "\n" and here_document:
                position = _after_line(script, position, here_document)
                here_document = ""
        else:
            words.append(piece)
        previous = piece


def _after_line(script: str, position: int, line: str) -> int:
    """Return the position after the next line with this text, or the end."""
    while (end := script.find("\n", position)) >= 0:
        if script[position:end].strip() == line:
            return end + 1
        position = end + 1
    return len(script)


def _unquote(word: str) -> str:
    if "'" not in word and '"' not in word and "\\" not in word:
        return word
    return re.sub(_QUOTED, _content, word)


def _content(quoted: re.Match[str]) -> str:
    quote = quoted[0][0]
    text = quoted[0][1:]
    return text.removesuffix(quote).replace('\\"', '"') if quote == '"' else text.rstrip(quote)
