"""Configure the unit tests."""

import os

import pytest


@pytest.fixture(autouse=True)
def _no_flush(monkeypatch):
    """Do not wait for the host's disk. Tests of power cuts track flushes in their own model."""
    monkeypatch.setattr(os, "fsync", os.fstat)
