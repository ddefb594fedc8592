"""The examples in docs/reference/cloud-config-examples.md work as described.

A release's cloudinit program applies them in a guest, one after another, as NoCloud data sources.
Then each command on the page must print the output on the page. Running units and network addresses
are covered by test_cloudconfig.py and test_networkd.py.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest

from proa.testbed.machines import configdrive
from support import guest
from support.guest import Answer
from support.guide import Example, examples

pytestmark = pytest.mark.machine

EXAMPLES = examples()

_SEED = "/var/lib/cloud/seed/nocloud"
_FIND = f"mkdir -p {_SEED}; rm -f {_SEED}/*; cp /guide/{{number}}/* {_SEED}/"
_APPLY = " && ".join(
    (
        "/usr/lib/proa/cloudinit",
        # On a machine, the first stage starts the final one through systemd.
        "{ ! grep -q final /run/proa/cloudinit.json || /usr/lib/proa/cloudinit --stage final; }",
    )
)
_STATUS = "cat /run/proa/cloudinit.json"
# udev misses what is written to a device while it probes it. This changes it probe for a second, so
# that the programs must wait for it.
_SLOW_UDEV = (
    'mkdir -p /etc/udev/rules.d; echo \'KERNEL=="vdc1", PROGRAM="/usr/bin/sleep 1"\''
    " > /etc/udev/rules.d/90-slow.rules; udevadm control --reload"
)


def commands() -> dict[str, str]:
    result = {
        "drive": "modprobe -a ext4 virtio_blk; mkdir -p /guide;"
        f" mount -o ro /dev/disk/by-label/guide /guide; {_SLOW_UDEV}"
    }
    for example in EXAMPLES:
        number = example.number
        result[f"apply-{number}"] = f"{_FIND.format(number=number)}; {_APPLY}"
        result[f"status-{number}"] = _STATUS
        for index, (command, _) in enumerate(example.commands):
            result[f"shown-{number}-{index}"] = command.replace("sudo ", "")
    return result


@pytest.fixture(scope="module")
def answers(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, Answer]:
    """Run all examples in a guest with an empty second disk."""
    work = tmp_path_factory.mktemp("guide")
    files = {f"{e.number}/{name}": text for e in EXAMPLES for name, text in e.files.items()}
    configdrive.write_iso(work / "guide.iso", "guide", files)
    with (work / "data.img").open("wb") as image:
        image.truncate(64 * 1024 * 1024)
    options = [
        *("-drive", f"if=none,id=guide,file={work / 'guide.iso'},format=raw,readonly=on"),
        *("-device", "virtio-blk-pci,drive=guide"),
        *("-drive", f"if=none,id=data,file={work / 'data.img'},format=raw"),
        *("-device", "virtio-blk-pci,drive=data,serial=data"),
    ]
    return guest.run(release, work, commands(), options=options, timeout=900)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: str(example.number))
def test_an_example_is_applied(example: Example, answers: Mapping[str, Answer]) -> None:
    applied = answers[f"apply-{example.number}"]
    assert applied.status == 0, applied.text
    status = json.loads(answers[f"status-{example.number}"].text)
    assert status["problems"] == []
    assert status["source"].startswith("NoCloud")
    changes = {change["what"]: change["status"] for change in status["changes"]}
    # There are more changes: settings of the previous example are removed.
    assert set(example.changes) <= set(changes)
    assert "failed" not in changes.values(), status["changes"]
    assert "kept" not in changes.values(), status["changes"]


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: str(example.number))
def test_the_commands_of_an_example_print_the_documented_output(
    example: Example, answers: Mapping[str, Answer]
) -> None:
    for index, (command, printed) in enumerate(example.commands):
        answer = answers[f"shown-{example.number}-{index}"]
        expected = printed.removeprefix("…\n")
        output = answer.text.strip()
        assert output.endswith(expected) if printed != expected else output == expected, command
