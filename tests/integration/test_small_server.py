"""`proa install` on a server with 512 MB of memory, most of which /usr would take."""

from pathlib import Path

from proa.install import small


def test_a_small_server_keeps_little_of_usr_in_memory(release: Path, tmp_path: Path) -> None:
    original = release / "usr.erofs"
    copy = tmp_path / "usr.erofs"
    small.write_usr(original, copy)
    with copy.open("rb") as file:
        chunks = iter(lambda: file.read(1 << 16), b"")
        kept = sum(len(chunk) for chunk in chunks if chunk != bytes(len(chunk)))
    print(f"{kept >> 20} of {original.stat().st_size >> 20} MiB")
    assert kept < 180 << 20
    assert copy.stat().st_size != original.stat().st_size
    copy.unlink()
