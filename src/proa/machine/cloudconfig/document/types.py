"""The types of values that the rows of many tables use."""

from __future__ import annotations

import re
from collections.abc import Callable

from proa.machine.cloudconfig.document.parse import Items, Table, Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Section, Type
from proa.machine.cloudconfig.document.values import clean_path, is_url

YES, NO = ("true", "yes", "on"), ("false", "no", "off")
"""The booleans of YAML 1.1."""
MAX_WORDS = 1000
"""Most words in a string that is read as a list."""
MAX_LINE = 4096


def accepts[T](*types: Type[object]) -> Callable[[Callable[[Value], T | None]], Type[T]]:
    """Turn a function into a type that can be written like any of these."""
    return lambda read: Type(read, *(form for choice in types for form in choice.forms))


# Scalars. Except for TEXT and FLAG, an empty string counts as no value.

TEXT = Type(Value.text, ("string", ()))
FILLED = TEXT.then(lambda _, text: text or None)


def _flag(value: Value) -> bool | None:
    if value.word in (*YES, "1", *NO, "0"):  # cloud-init accepts the numbers
        return value.word in (*YES, "1")
    if not value.null:
        value.reject(f"must be true or false{_invisible(value.word)}")
    return None


FLAG = Type(_flag, ("boolean", ()))


def always(expected: bool, reason: str) -> Type[None]:
    """Accept a flag that changes nothing, and warn unless it says what Proa does anyway."""
    return FLAG.then(
        lambda value, flag: None if flag == expected else value.advise(f"is ignored: {reason}")
    )


def matching(
    rule: str | Callable[[str], object], expected: str, *, secret: bool = False
) -> Type[str]:
    """Accept strings that match a regular expression or pass a test.

    ``expected`` follows "is not". A ``secret`` is not repeated in the message.
    """

    def valid(text: str) -> object:
        return re.fullmatch(rule, text) if isinstance(rule, str) else rule(text)

    def check(value: Value, text: str) -> str | None:
        if not text or valid(text):
            return text or None
        cause = _invisible(text)
        if valid(text.lower()) or valid(text.upper()):
            cause = f"; write it in {'lower' if valid(text.lower()) else 'upper'} case"
        value.reject(f"{'' if secret else f'{value.quoted} '}is not {expected}{cause}")
        return None

    return TEXT.then(check)


def _invisible(text: str) -> str:
    return "; it contains a no-break space" if "\xa0" in text or "\u202f" in text else ""


def one_of(*words: str, any_case: bool = False) -> Type[str]:
    """Accept these words. YAML writers turn "no" and "off" into false, so these are the same."""
    exact = matching(words.__contains__, f"one of {', '.join(words)}")

    def read(value: Value) -> str | None:
        for word in words:
            if (any_case and value.word == word.lower()) or (word in NO and value.word in NO):
                return word
        return exact.read(value)

    return Type(read, ("string", words))


def number(least: int, most: int, what: str = "a number") -> Type[int]:
    digits = matching(
        lambda text: re.fullmatch("-?[0-9]{1,20}", text) and least <= int(text) <= most,
        f"{what} from {least} to {most}",
    )
    return Type(digits.then(lambda _, text: int(text)).read, ("number", ()))


def parsed[T](parse: Callable[[str], T]) -> Type[T]:
    """Accept the strings for which ``parse`` raises no ``ValueError`` with a reason."""

    def convert(value: Value, text: str) -> T | None:
        try:
            return parse(text) if text else None
        except ValueError as error:
            value.reject(f"{value.quoted} {error}{_invisible(text)}")
            return None

    return TEXT.then(convert)


def is_line(text: str) -> bool:
    return len(text) <= MAX_LINE and text.isprintable()


LINE = matching(is_line, f"one line of at most {MAX_LINE} characters", secret=True)
URL = matching(is_url, "an http or https URL", secret=True)  # it may contain a password
PATH = parsed(clean_path)


# Collections. An invalid entry is left out, and the others stay.


def list_of[T](item: Type[T], *, single: bool = False) -> Type[tuple[T, ...]]:
    """Accept a list; with ``single``, also one item without a list around it."""

    def read(value: Value) -> tuple[T, ...]:
        alone = single and not value.null and not isinstance(value.node, Items)
        results = map(item.read, [value] if alone else value.items())
        return tuple(result for result in results if result is not None)

    return Type(read, ("list", item), *(item.forms if single else ()))


def words_of[T](item: Type[T]) -> Type[tuple[T, ...]]:
    """Accept a list, or as cloud-init does, a string with commas. Repetitions are dropped."""

    def read(value: Value) -> tuple[T, ...]:
        if isinstance(value.node, Text):
            texts = (value.text() or "").replace(",", " ").split(None, MAX_WORDS)
            if len(texts) > MAX_WORDS:
                value.reject(f"has more than {MAX_WORDS} words; give a list")
            words = [value.part(text) for text in texts[:MAX_WORDS]]
        else:
            words = [entry.part((entry.text() or "").strip()) for entry in value.items()]
        results = (item.read(word) for word in words if word.word)
        return tuple(dict.fromkeys(result for result in results if result is not None))

    return Type(read, ("list", item), *item.forms)


def mapping_of[K, T](name: Type[K], item: Type[T]) -> Type[tuple[tuple[K, T], ...]]:
    """Accept a mapping whose keys the author chooses."""

    def read(value: Value) -> tuple[tuple[K, T], ...]:
        pairs = ((name.read(key), entry) for key, entry in value.pairs())
        results = ((key, item.read(entry)) for key, entry in pairs if key is not None)
        return tuple((key, result) for key, result in results if result is not None)

    return Type(read, ("mapping", item))


def table[S: Section, T](section: type[S], build: Callable[[S], T | None]) -> Type[T]:
    """Accept a mapping with the keys of a table. ``build`` turns them into the result."""

    def read(value: Value) -> T | None:
        keys = section(value)
        if not value.null and not isinstance(value.node, Table):
            return None
        for name in keys.missing:
            if not keys.at(name).rejected:
                value.reject(f"has no {name.rstrip('_')}")
        return None if keys.missing else build(keys)

    return Type(read, ("section", section))


def keys_of[S: Section](section: type[S]) -> Type[S]:
    """Accept a mapping with the keys of a table, and return them as they are."""
    return table(section, lambda keys: keys)


TEXT_OR_EMPTY = accepts(TEXT)(lambda value: value.text() or "")
"""A string in a collection where null does not remove the entry."""
