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
        # The corpus has one valid blob for libzstd 1.5.4, and one for 1.5.5 and 1.5.7.
        assert f"{reader}: read" in results
