"""``proa.firewall`` is read strictly, and no mistake in it opens the machine."""

import pytest

from proa.machine.cloudconfig import manual
from proa.machine.cloudconfig.changes import RemoveFile
from proa.machine.cloudconfig.machine import Machine
from support.cloudconfig import Fake, config_of, plan, problems_of, statuses

LIST = "/etc/proa/firewall/boot"
JOIN = "cluster: {join: 'https://updates.example/join/ab#cd'}"


@pytest.mark.parametrize(
    "entry",
    [
        *("80", "53/udp", "8000-8100", "60000-61000/udp", "5432 from 10.0.0.0/8"),
        *("22 from 2001:db8::/32", "22 from 192.0.2.1 immediately", "9100 on wg0"),
        *("all from 10.0.0.0/8", "all from 10.0.0.0/8 on eth1"),
    ],
)
def test_entries_need_no_quotes(entry):
    assert config_of(f"proa:\n  firewall:\n    - {entry}").proa.firewall == (entry,)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("[http]", "is not a port like 80"),
        ("['80:8080']", "is not a port like 80"),
        ("[22 from]", "is not a port like 80"),
        ("['80 on a\"b']", "is not a port like 80"),
        ("[22 from 10.0.0.1, 10.0.0.2]", "is not a port like 80"),
        ("[0]", "from 1 to 65535"),
        ("[65536]", "from 1 to 65535"),
        ("[90-80]", "the lower one first"),
        ("[all]", "would open everything"),
        ("[22 from example.org]", "needs one IP address or network"),
        ("[22 from 10.0.0.5/8]", "write 10.0.0.5 or 10.0.0.0/8"),
        ("[22 from 0.0.0.0]", "admits nobody"),
        ("[{port: 80}]", "must be a string"),
        ("false", "must be a list"),
    ],
)
def test_a_mistake_rejects_the_document_and_keeps_the_earlier_list(value, reason):
    document = f"#cloud-config\nproa: {{firewall: {value}}}".encode()
    planned = plan(document, remembered=[f"file:{LIST}"])
    assert planned.refused
    assert reason in planned.problems[0].message
    assert not any(LIST in change.paths for change in planned.changes)


@pytest.mark.parametrize(
    ("section", "rules"),
    [("{firewall: []}", ()), ("{firewall: }", ()), ("{firewal: [80]}", ("80",)), ("{}", None)],
)
def test_only_a_missing_key_means_no_firewall(section, rules):
    planned = plan(f"#cloud-config\nproa: {section}".encode())
    written = [change.content.decode() for change in planned.changes if LIST in change.paths]
    assert [tuple(text.splitlines()[1:]) for text in written] == ([] if rules is None else [rules])


def test_the_rules_are_loaded_before_units_start_and_only_after_a_change(tmp_path):
    machine = Fake(tmp_path)
    units = "coreos: {units: [{name: db.service, command: start}]}\n"
    machine.boot(units)
    assert not any("firewall" in command for command in machine.commands)

    machine.boot(units + "proa: {firewall: [80]}")
    assert [line.split()[-1] for line in machine.commands[-2:]] == [
        "/usr/lib/proa/update-firewall",
        "db.service",
    ]
    assert "reload firewall" not in statuses(machine.boot(units + "proa: {firewall: [80]}"))
    assert "reload firewall" in statuses(machine.boot(units))
    assert not (tmp_path / LIST[1:]).exists()


def test_an_applied_document_removes_only_its_own_list(tmp_path):
    machine = Machine(tmp_path, Fake(tmp_path).run, lambda _: None)
    for file in ("web.yaml", "db.yaml"):
        planned = manual.plan(machine, file, b"#cloud-config\nproa: {firewall: [80]}")
        manual.apply(machine, file, planned.changes)
    planned = manual.plan(machine, "web.yaml", b"#cloud-config\n")
    assert planned.changes == (RemoveFile("/etc/proa/firewall/file-web"),)


@pytest.mark.parametrize(
    ("body", "warning"),
    [
        ("coreos: {etcd2: {name: a}}\nproa: {firewall: [80]}", "etcd2 needs its ports"),
        ("coreos: {etcd2: {name: a}}\nproa: {firewall: [2379-2380 from 10.0.0.0/8]}", ""),
        (f"proa: {{firewall: [2379 from 10.0.0.0/8], {JOIN}}}", "has no effect"),
        (f"proa: {{firewall: [80], {JOIN}}}", ""),
    ],
)
def test_surprises_with_the_ports_of_etcd_are_warnings(body, warning):
    problems = problems_of(body)
    assert [warning in problem for problem in problems] == ([True] if warning else [])
