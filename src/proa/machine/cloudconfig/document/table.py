"""Describe a section of a document as a table, with one row for each key.

    class Swap(Section):
        filename = Key(PATH, "/swap.img", "path of the file")

``Swap(value).filename`` is then the checked value or the default. The JSON Schema, the reference
pages and "did you mean" come from the same rows (docs/contributing/adding-a-key.md).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.parse import JOINED, Text, canonical
from proa.machine.cloudconfig.document.reader import Problems, Value

Form = (
    tuple[Literal["string", "number", "boolean"], Collection[str]]
    | tuple[Literal["list", "mapping"], "Type[object]"]
    | tuple[Literal["section"], type["Section"]]
)
"""One way to write a value: a scalar with its usual words, or a collection with what is in it."""


class Type[T]:
    """How a value is read, and how it can be written."""

    def __init__(self, read: Callable[[Value], T | None], *forms: Form) -> None:
        self._read = read
        self.forms = forms

    def read(self, value: Value) -> T | None:
        """Report the problems of a value, and return ``None`` if nothing of it can be used."""
        return self._read(value)

    def then[R](self, convert: Callable[[Value, T], R | None]) -> Type[R]:
        """Return a type that passes valid values on, to check or convert them."""

        def read(value: Value) -> R | None:
            result = self.read(value)
            return None if result is None else convert(value, result)

        return Type(read, *self.forms)


class Deferred[T](Type[T]):
    """A type from a module that is imported only if a document has the key."""

    def __init__(self, load: Callable[[], Type[T]]) -> None:
        self._read = lambda value: load().read(value)
        self._load = load

    def __getattr__(self, name: str) -> Any:
        return getattr(self._load(), name)


class Key[T, D]:
    """A row of a table. A value that is missing, null or invalid reads as ``default``.

    ``old``: other names that work too.
    ``mistaken``: names that do not work, but for which this key is suggested.
    ``required``: without a valid value, the section is left out.
    ``strict``: an invalid value here or below rejects the document, because skipping it does harm.
    ``bare``: the key has an effect even without a value, so the type also reads null.
    ``safe``: for keys that restrict access. It replaces the default after a mistake, and gets the
    value of a misspelt key, or ``None`` if the value is invalid.
    """

    def __init__(
        self,
        type: Type[T],
        default: D,
        help: str,
        *,
        old: tuple[str, ...] = (),
        mistaken: tuple[str, ...] = (),
        required: bool = False,
        strict: bool = False,
        bare: bool = False,
        safe: Callable[[Any], object] | None = None,
    ) -> None:
        self.type = type
        self.default = default
        self.help = help
        self.old = old
        self.mistaken = mistaken
        self.required = required
        self.strict = strict
        self.bare = bare
        self.safe = safe

    def read(self, value: Value) -> object:
        if value.misspelt and self.safe and not value.null:
            meant = self.type.read(Value(Problems(), value.node))
            result = self.default if meant is None else self.safe(meant)
            if result != self.default:
                value.advise("seems to restrict access, so the restriction applies")
            return result
        if value.misspelt or (value.null and not self.bare):
            return self.default
        result = self.type.read(value)
        if result is None:
            return self.safe(None) if self.safe and value.rejected else self.default
        return result

    if TYPE_CHECKING:  # a section has the value under the name of the row

        def __get__(self, section: Section, owner: object) -> T | D: ...


class Ignored:
    """A row for a key without effect. ``also`` lists more such keys, separated by spaces."""

    def __init__(self, instead: str, also: str = "") -> None:
        self.instead = instead
        self.also = also.split()


class Section:
    """A mapping whose keys are the rows of the class. A row ``from_`` is the key ``from``."""

    closed: ClassVar[bool] = False
    """Whether an unknown key rejects the document, because the result could not be corrected."""
    rows: ClassVar[dict[str, Key[Any, Any]]] = {}
    ignored: ClassVar[dict[str, str]] = {}
    """Keys without effect, with the reason and what to do instead."""
    spellings: ClassVar[dict[str, str]] = {}
    """The name of the row for each key, including old names."""

    def __init_subclass__(cls) -> None:
        cls.rows = {}
        cls.ignored = {}
        cls.spellings = {}
        members = {name: row for base in cls.__mro__[::-1] for name, row in vars(base).items()}
        for name, row in members.items():
            if isinstance(row, Key):
                cls.rows[name] = row
                cls.spellings |= dict.fromkeys((name.rstrip("_"), *row.old), name)
            elif isinstance(row, Ignored):
                cls.ignored |= dict.fromkeys((name.rstrip("_"), *row.also), row.instead)

    def __init__(self, value: Value, entries: Mapping[str, Value] | None = None) -> None:
        """Read a mapping. Sections that share one get its ``entries`` from :func:`look_up`."""
        self.whole = value
        self.missing: list[str] = []
        self._entries = look_up(value, type(self)) if entries is None else entries
        for name, row in self.rows.items():
            entry = self._entries.get(name)
            # What is in an entry that is skipped anyway must not reject the document.
            skipped = self.missing and not value.strict and not row.required
            setattr(self, name, row.read(entry) if entry and not skipped else row.default)
            if row.required and getattr(self, name) in (None, "", ()):
                self.missing.append(name)

    def __contains__(self, name: str) -> bool:
        return name in self._entries and not self._entries[name].misspelt

    def at(self, name: str) -> Value:
        """Return a value as it was written, to report a problem with it."""
        if name in self:
            return self._entries[name]
        return self.whole.below(None, name.rstrip("_"), self.rows[name].strict)

    def is_wrong(self, name: str) -> bool:
        """Return whether a key is misspelt, or its value is invalid."""
        entry = self._entries.get(name)
        return entry is not None and (entry.misspelt or entry.rejected)

    def values(self) -> dict[str, Any]:
        """Return the values that are not ``None`` by name, in the order of the rows."""
        return {name: value for name in self.rows if (value := getattr(self, name)) is not None}


def look_up(mapping: Value, *sections: type[Section]) -> dict[str, Value]:
    """Return the entries of a mapping by the names of their rows, and warn about other keys."""
    entries: dict[str, Value] = {}
    for word, node in mapping.entries():
        written = canonical(word.text)
        shown = printable(written)
        key = Value(mapping.problems, word, mapping.below(node, shown).key)
        if section := next((s for s in sections if written in s.spellings), None):
            name = section.spellings[written]
            if written not in section.rows[name].old or name not in entries:
                entries[name] = mapping.below(node, shown, section.rows[name].strict)
            if word.repeats:
                _report_duplicate(key, word, written in JOINED and not isinstance(node, Text))
        elif section := next((s for s in sections if written in s.ignored), None):
            key.advise(f"is ignored: {section.ignored[written]}")
        elif (
            intended_key := _report_unknown(key, written, sections)
        ) and intended_key not in entries:
            entries[intended_key] = mapping.below(node, shown)
            entries[intended_key].misspelt = True
    return entries


def _report_duplicate(key: Value, word: Text, joined: bool) -> None:
    message = f'duplicate key "{key.key}" (first used on line {word.repeats})'
    if key.strict:
        key.error(message)
    else:
        key.warn(f"{message}: {'both apply' if joined else 'the last one applies'}")


def _report_unknown(key: Value, written: str, sections: Collection[type[Section]]) -> str:
    """Report an unknown key. Return the row that was probably meant, if there is one."""
    names = {
        spelling.lower(): name
        for section in sections
        for name, row in section.rows.items()
        if row.safe or not key.problems.omitted  # guessing is slow, and nobody would see it
        for spelling in (name, *row.old, *row.mistaken)
    }
    intended_key = names.get(nearest(written.strip().lower(), names) or "", "")
    guess = intended_key.rstrip("_")
    closed = any(section.closed for section in sections)
    message = f"{key.key} is not a known key{'' if closed else '; ignored'}"
    if not written.isprintable():
        message += "; it contains a no-break space or another invisible character"
    elif written.lower() in (guess.lower(), *(name for s in sections for name in s.ignored)):
        message += "; keys are case-sensitive"
    message += f'; did you mean "{guess}"?' if guess else ""
    if closed:
        key.strict = True
        key.error(message)
    else:
        key.warn(message, guess)
    return intended_key


def nearest(word: str, candidates: Collection[str]) -> str | None:
    from difflib import get_close_matches  # only needed for mistakes

    return next(iter(get_close_matches(word[:60], candidates, n=1, cutoff=0.7)), None)
