"""A machine signs its requests with its own key and a number that grows."""

from __future__ import annotations

import errno
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from proa.machine.cloudconfig.changes import WriteFile
from proa.machine.cloudconfig.keys import proa
from proa.machine.cloudconfig.plan import Inputs, plan_for
from proa.machine.identity import identity_files
from proa.machine.system import etcd_settings
from proa.machine.system.disk import Files
from proa.machine.system.machine import System
from proa.machine.update import ENROL_TOKEN, REPORT_KEY, signing
from proa.wire import report

TOKEN = "0123abcd." + "s" * 22


@pytest.fixture
def system(tmp_path: Path) -> System:
    (tmp_path / "etc/proa").mkdir(parents=True)
    (tmp_path / "etc/machine-id").write_text("one\n")
    return System(root=tmp_path)


def sign(system: System, *, enrol: bool = False, seen: str = "") -> report.Signed:
    return report.verify(signing.header(system, b"body", enrol=enrol, seen=seen), b"body")


def test_the_key_lasts_and_the_number_grows_after_a_reboot(system: System) -> None:
    first, second = sign(system), sign(system)
    shutil.rmtree(system.run_dir)
    third = sign(system)
    assert first.number < second.number < third.number
    assert first.key == third.key == signing.public_key(system)
    assert system.path(REPORT_KEY).stat().st_mode & 0o777 == 0o600


def test_programs_that_run_at_once_share_the_key_but_no_number(system: System) -> None:
    with ThreadPoolExecutor(4) as pool:
        signed = list(pool.map(sign, [system] * 20))
    assert (len({one.key for one in signed}), len({one.number for one in signed})) == (1, 20)


def test_the_number_continues_above_the_servers_but_is_not_used_up(system: System) -> None:
    assert sign(system, seen="50000").number == 50001
    shutil.rmtree(system.run_dir)
    assert 50001 < sign(system, seen="²").number < sign(system, seen="9" * 18).number < 10**10


def test_a_machine_with_a_full_disk_signs_and_saves_its_key_later(system: System) -> None:
    class Full(Files):
        def pwrite(self, fd: int, data: bytes, offset: int) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    full = replace(system, files=Full())
    first, second, _ = sign(full), sign(full), sign(system)
    shutil.rmtree(system.run_dir)
    assert first.number < second.number
    assert first.key == second.key == sign(system).key


def test_a_copy_gets_its_own_key(system: System) -> None:
    original = sign(system).key
    assert system.path(REPORT_KEY) in identity_files.paths(system)
    system.path("/etc/machine-id").write_text("two\n")  # by a release that knows no keys
    assert sign(system).key != original


def test_proofs_are_sent_only_to_enrol(system: System) -> None:
    cluster, path = ec.generate_private_key(ec.SECP256R1()), system.path(etcd_settings.KEY)
    path.parent.mkdir(parents=True)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    path.write_bytes(cluster.private_bytes(*form, serialization.NoEncryption()))
    system.path(ENROL_TOKEN).write_text(f"{TOKEN}\n")
    plain, signed = sign(system), sign(system, enrol=True)
    assert (plain.token, plain.cluster) == ("", "")
    assert signed.token == report.token_proof(TOKEN, "one", signed.key)
    claim = report.claim("one", signed.key)
    cluster.public_key().verify(bytes.fromhex(signed.cluster), claim, ec.ECDSA(hashes.SHA256()))


def test_only_root_can_read_the_token_of_a_cloud_config() -> None:
    assert report.TOKEN.pattern == proa.ENROL_TOKEN
    document = f"#cloud-config\nproa: {{update: {{enrol_token: {TOKEN}, payload: full}}}}\n"
    plan = plan_for(Inputs(document.encode()))
    assert WriteFile(ENROL_TOKEN, f"{TOKEN}\n".encode(), 0o600) in plan.changes
    assert TOKEN not in repr(plan)
    invalid = plan_for(Inputs(document.replace("abcd", "").encode()))
    assert invalid.problems and "sss" not in repr(invalid)


def test_programs_do_not_need_cryptography_which_the_image_lacks() -> None:
    modules = "proa.machine.reboot.service, proa.machine.update.run, proa.machine.commands.status"
    program = f"import sys, {modules}; sys.exit('cryptography' in sys.modules)"
    source = Path(report.__file__).parents[2]
    subprocess.run([sys.executable, "-c", program], cwd=source, check=True)
