"""Each kind of store keeps all acknowledged writes on XFS, where snapshots use reflinks."""

import pytest

from proa.lab.services import ledger
from support.apps import table

pytestmark = [pytest.mark.machine, pytest.mark.slow]

FILESYSTEM = "xfs"


@pytest.fixture(scope="module")
def lab(site, release, tmp_path_factory):
    with table.running(site, release, tmp_path_factory.mktemp("workstation")) as lab:
        lab.add(table.WEB, FILESYSTEM)
        yield lab


@pytest.fixture(scope="module", params=ledger.STORES)
def row(lab, request):
    with table.row(lab, request.param, FILESYSTEM) as row:
        yield row


def test_a_backup_under_writes_passes_the_drill_and_restores_to_an_empty_machine(row):
    table.back_up_and_restore(row)


def test_a_failed_migration_is_undone_with_its_data(row):
    table.fail_migration(row)


def test_a_migration_is_undone_after_a_power_cut(row):
    table.cut_power_after_migration(row)
