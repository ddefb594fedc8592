"""Links in the documentation, and paths to it in the code, lead to existing files and headings."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = sorted((*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")))

_CODE = re.compile(r"^ *```.*?^ *```$|`[^`\n]*`", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_PATH = re.compile(r"(?<![\w/-])(docs/[\w./-]+\.(?:md|json|svg))(?:#([\w-]+))?")
# Machines store this header in their network files, so it keeps an old path.
NETWORK_HEADER = {"render.py", "test_forms.py"}


def anchors(page: Path) -> Iterator[str]:
    """Yield the anchors that GitHub gives to a page's headings."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    seen: Counter[str] = Counter()
    for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE):
        title = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading)
        anchor = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
        yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
        seen[anchor] += 1


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_existing_files_and_headings(page: Path) -> None:
    broken = []
    for link in _LINK.findall(_CODE.sub("", page.read_text())):
        name, _, anchor = link.partition("#")
        if "://" in link or link.startswith("mailto:"):
            continue
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_index_lists_every_page() -> None:
    index = (ROOT / "docs/README.md").read_text()
    docs = ROOT / "docs"
    pages = [page for page in docs.glob("*/*.md") if page.parent.name != "decisions"]
    assert [page.name for page in pages if f"({page.relative_to(docs)})" not in index] == []


def test_paths_in_the_code_lead_to_existing_files_and_headings() -> None:
    patterns = ("proa", "*.toml", "os/**/*", "src/**/*", "benchmarks/*", "tests/**/*.py")
    files = [*PAGES, *(path for pattern in patterns for path in ROOT.glob(pattern))]
    mentions = {
        (str(path.relative_to(ROOT)), name, anchor)
        for path in files
        if path.is_file() and not path.is_symlink() and path.suffix != ".pyc"
        for name, anchor in _PATH.findall(path.read_text(errors="replace"))
        if path.name not in NETWORK_HEADER or Path(name).parts != ("docs", "network.md")
    }
    assert len(mentions) > 30
    assert [
        (path, name, anchor)
        for path, name, anchor in sorted(mentions)
        if not (ROOT / name).exists() or (anchor and anchor not in anchors(ROOT / name))
    ] == []
