"""Inputs that the fuzzer has found cause no unexpected errors."""

from __future__ import annotations

from fuzz import readers


def test_the_corpus_causes_no_unexpected_errors() -> None:
    # Only the readers' own exceptions are caught, so any other exception fails this test.
    results = {readers.run_input(file.read_bytes()) for file in sorted(readers.CORPUS.iterdir())}
    for reader in ("_head", "_blob", "_group", "_plan", "_patch", "_erofs"):
        assert any(
            result.startswith(f"{reader}: ") and result.endswith("Error") for result in results
        )
        # A valid blob needs the version of libzstd that has made it.
        assert f"{reader}: read" in results or reader == "_blob"


def test_the_seeds_have_a_valid_blob() -> None:
    assert "_blob: read" in map(readers.run_input, readers.seeds())
