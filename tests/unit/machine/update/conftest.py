"""Configure the tests of the updater."""

import pytest


@pytest.fixture
def tmp_path(in_memory):
    """Keep the machines in memory: each of their boots creates and deletes many files."""
    return in_memory
