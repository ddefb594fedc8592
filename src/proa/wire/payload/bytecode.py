"""Read and write the binary structures of payloads: numbers, byte strings and lists.

A *number* is an unsigned LEB128: seven bits per byte, lowest first, with the high bit set in all
bytes but the last. A *signed* number is zigzag-encoded first (0, -1, 1, -2 … become 0, 1, 2, 3 …).
The caller limits every value, so that a damaged count cannot cause large allocations.
"""

from __future__ import annotations


class PayloadError(ValueError):
    """A payload, or something that it needs, is unusable. The message says why."""


class Reader:
    """Read one structure from start to end. Raises only :class:`PayloadError`."""

    def __init__(self, data: bytes, what: str, entries: int = 1 << 20) -> None:
        """``entries`` limits the sum of all counts."""
        self._data = data
        self._entries = self._most_entries = entries
        self._position = 0
        self._what = what

    @property
    def left(self) -> int:
        """Bytes that have not been read."""
        return len(self._data) - self._position

    def number(self, name: str, most: int) -> int:
        """Return a number from 0 to ``most``."""
        value = 0
        shift = 0
        while True:
            if self._position >= len(self._data):
                raise PayloadError(f"{self._what}: ends in the middle of {name}")
            byte = self._data[self._position]
            self._position += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if value > most or shift > 70:
                raise PayloadError(f"{self._what}: {name} is more than {most}")
            if byte < 0x80:
                return value

    def signed(self, name: str, most: int) -> int:
        """Return a number from ``-most`` to ``most``."""
        coded = self.number(name, 2 * most)
        return -(coded + 1 >> 1) if coded & 1 else coded >> 1

    def size(self, name: str, most: int) -> int:
        """Return a size. Multiples of 4 KiB have a shorter form, with the lowest bit set."""
        coded = self.number(name, 2 * most + 1)
        value = (coded >> 1) << 12 if coded & 1 else coded >> 1
        if value > most:
            raise PayloadError(f"{self._what}: {name} is more than {most}")
        return value

    def signed_size(self, name: str, most: int) -> int:
        """Return a distance from ``-most`` to ``most``, encoded like a size with a sign."""
        coded = self.number(name, 4 * most + 3)
        value = (coded >> 2) << 12 if coded & 2 else coded >> 2
        if value > most:
            raise PayloadError(f"{self._what}: {name} is more than {most}")
        return -value if coded & 1 else value

    def count(self, name: str, least: int, most: int = 1 << 20) -> int:
        """Return the number of the following entries, which have at least ``least`` bytes each."""
        entries = self.number(name, most)
        if entries > self._entries:
            raise PayloadError(f"{self._what} has more than {self._most_entries} entries")
        self._entries -= entries
        if entries * least > self.left:
            raise PayloadError(f"{self._what}: {entries} {name} do not fit into {self.left} bytes")
        return entries

    def raw(self, name: str, size: int) -> bytes:
        """Return the next ``size`` bytes."""
        if size > self.left:
            raise PayloadError(f"{self._what}: ends in the middle of {name}")
        self._position += size
        return self._data[self._position - size : self._position]

    def data(self, name: str, most: int) -> bytes:
        """Return bytes that follow their length, which is at most ``most``."""
        return self.raw(name, self.number(f"the length of {name}", most))

    def text(self, name: str) -> str:
        """Return a string of printable ASCII of at most 255 characters."""
        data = self.data(name, 255)
        if not all(0x20 <= byte < 0x7F for byte in data):
            raise PayloadError(f"{self._what}: {name} is not printable ASCII")
        return data.decode("ascii")

    def end(self) -> None:
        """Raise unless everything has been read."""
        if self.left:
            raise PayloadError(f"{self._what}: {self.left} bytes too many")


class Writer:
    """Write what :class:`Reader` reads."""

    def __init__(self) -> None:
        self._parts = bytearray()

    def number(self, *values: int) -> None:
        for value in values:
            if value < 0:
                raise ValueError(f"{value} is negative")
            while value >= 0x80:
                self._parts.append(value & 0x7F | 0x80)
                value >>= 7
            self._parts.append(value)

    def signed(self, *values: int) -> None:
        self.number(*(-2 * value - 1 if value < 0 else 2 * value for value in values))

    def size(self, *values: int) -> None:
        for value in values:
            self.number(value >> 11 | 1 if value and value % 4096 == 0 else value << 1)

    def signed_size(self, *values: int) -> None:
        for value in values:
            distance = abs(value)
            coded = distance >> 10 | 2 if distance and distance % 4096 == 0 else distance << 2
            self.number(coded | (value < 0))

    def raw(self, data: bytes) -> None:
        self._parts += data

    def data(self, data: bytes) -> None:
        self.number(len(data))
        self.raw(data)

    def done(self) -> bytes:
        return bytes(self._parts)
