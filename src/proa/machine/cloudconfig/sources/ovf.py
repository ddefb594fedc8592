"""Read the OVF environment, an XML file that VMware, VirtualBox and Azure provide on a disc.

Formats: the properties of DMTF DSP0243 (Open Virtualization Format), clause 11, and Azure's
``LinuxProvisioningConfigurationSet``. Document type definitions are rejected, so there are no
entities that could expand or read files.
"""

from __future__ import annotations

from proa.machine.cloudconfig.document import MAX_BYTES, Problem, Refused
from proa.wire.record import dataclass, field, replace

MAX_DEPTH = 32
MAX_ELEMENTS = 10_000

_AZURE = "LinuxProvisioningConfigurationSet"


@dataclass
class Element:
    """An XML element. ``path`` has its name and those around it, ``text`` the text at its end."""

    path: tuple[str, ...]
    attributes: dict[str, str]
    text: str = ""


@dataclass(frozen=True)
class Environment:
    """``properties`` by key, ``azure`` by element name, and Azure's public SSH ``keys``."""

    properties: dict[str, str] = field(default_factory=dict, repr=False)
    azure: dict[str, str] = field(default_factory=dict, repr=False)
    keys: tuple[str, ...] = field(default=(), repr=False)


def parse(data: bytes) -> Environment:
    """Parse an OVF environment; raise :class:`Refused` if it is invalid or too large."""
    elements_found = elements(data)
    azure = [element for element in elements_found if _AZURE in element.path and element.text]
    return Environment(
        {
            element.attributes["key"]: element.attributes.get("value", "")
            for element in elements_found
            if element.path[-1] == "Property" and "key" in element.attributes
        },
        {element.path[-1]: element.text for element in azure if element.path[-2:-1] == (_AZURE,)},
        tuple(element.text for element in azure if element.path[-2:] == ("PublicKey", "Value")),
    )


def problem(file: str, refused: Refused) -> Problem:
    """Return the reason why a file is invalid."""
    return replace(refused.problem, message=f"{file}: {refused.problem.message}")


def elements(data: bytes) -> list[Element]:
    """Parse XML, without namespaces; raise :class:`Refused` if it is invalid or too large."""
    from xml.parsers import expat  # rarely needed

    if len(data) > MAX_BYTES:
        raise Refused(f"larger than {MAX_BYTES // 1024} KiB")
    result: list[Element] = []
    inside: list[Element] = []
    texts: list[str] = []

    def local(name: str) -> str:
        return name.rpartition(" ")[2]

    def start(name: str, attributes: dict[str, str]) -> None:
        texts.clear()
        path = (*(inside[-1].path if inside else ()), local(name))
        if len(path) > MAX_DEPTH:
            raise Refused(f"nested deeper than {MAX_DEPTH} levels", reader.CurrentLineNumber)
        if len(result) == MAX_ELEMENTS:
            raise Refused(f"more than {MAX_ELEMENTS} elements", reader.CurrentLineNumber)
        inside.append(Element(path, {local(key): value for key, value in attributes.items()}))
        result.append(inside[-1])

    def end(_: str) -> None:
        inside.pop().text = "".join(texts).strip()
        texts.clear()

    def doctype(*_: object) -> None:
        raise Refused("a document type (DTD) is not allowed", reader.CurrentLineNumber)

    reader = expat.ParserCreate(namespace_separator=" ")
    reader.buffer_text = True
    reader.StartElementHandler = start
    reader.EndElementHandler = end
    reader.CharacterDataHandler = texts.append
    reader.StartDoctypeDeclHandler = doctype
    try:
        reader.Parse(data, True)
    except expat.ExpatError as error:
        reason = expat.ErrorString(error.code)
        raise Refused(f"not XML: {reason}", error.lineno, error.offset + 1) from None
    except (ValueError, LookupError, MemoryError):
        raise Refused("not XML: the encoding is not known") from None
    return result
