"""What `proa deploy` does for a directory and the states of its machines."""

import hashlib
from dataclasses import replace

import pytest

from proa.fleet import plan, plan_apps
from proa.fleet.model import (
    ConnectMachines,
    DeployApp,
    Desired,
    DesiredApp,
    RecordRevision,
    RunTask,
    SendCloudConfig,
    SendCopy,
    SendDirectory,
    SendSettings,
    SkipMachine,
)
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import AppState, Directory, ServerState, Settings, State

URL = "https://192.0.2.10:7762"
DOCUMENT = b"#cloud-config\n"
SHOP = DesiredApp(
    name="shop", machines=("web-1", "web-2"), source_hash="b", known_revision=2, copy_mark="copy"
)
RUNNING = AppState(revision=2, source_hash="b", source_revision=2, user="ann@laptop")
COLLEAGUES = AppState(revision=3, source_hash="c", source_revision=3, user="bob@desk")


def settings(name):
    return Settings(
        name=name,
        is_first=name == "web-1",
        generation=1,
        server_url=URL,
        update_url=f"{URL}/v1/update/",
        certificate="certificate",
        channel="stable",
        open_ports=("80", "443"),
    )


def directory(count=2, **changes):
    desired = Desired(
        settings={f"web-{n}": settings(f"web-{n}") for n in range(1, count + 1)},
        deployed=4,
        cloud_config=DOCUMENT,
        apps=(SHOP,),
        marks={Directory.RECIPE: "recipe"},
        proa_version="0.4.0",
    )
    return replace(desired, **changes)


def machines(count=2, **changes):
    """Return machines that have all of :func:`directory`."""
    server = ServerState(marks={Directory.RECIPE: "recipe"}, copies={"shop": "copy"})
    state = State(
        memory=4 << 30,
        deployed=4,
        cloud_config=hashlib.sha256(DOCUMENT).hexdigest(),
        apps={"shop": RUNNING},
        server=server,
    )
    names = (f"web-{number}" for number in range(1, count + 1))
    return {name: replace(state, **{"settings": settings(name), **changes}) for name in names}


def steps(desired, states):
    """Return the steps, except for those that always check the server and the private network."""
    unreachable = dict.fromkeys(desired.settings.keys() - states.keys(), "no route")
    always = RunTask("web-1", "", tasks.StartServer())
    made = plan.make(desired, states, unreachable).steps
    return [step for step in made if step != always and not isinstance(step, ConnectMachines)]


def rejection(desired, states):
    with pytest.raises(UserError) as raised:
        steps(desired, states)
    return raised.value


def with_shop(**changes):
    return directory(apps=(replace(SHOP, **changes),))


def test_machines_that_have_everything_get_nothing():
    assert steps(directory(), machines()) == []


def test_the_first_machine_gets_a_cloud_config_last_and_each_step_names_what_it_replaces():
    old = hashlib.sha256(DOCUMENT).hexdigest()
    assert steps(directory(cloud_config=b"new"), machines()) == [
        SendCloudConfig("web-2", b"new", replaces=old),
        SendCloudConfig("web-1", b"new", replaces=old),
    ]


def test_a_machine_whose_settings_were_damaged_gets_them_again():
    states = machines()
    states["web-2"] = replace(states["web-2"], settings=None)
    assert steps(directory(), states) == [SendSettings("web-2", settings("web-2"), replaces=None)]


def test_a_changed_recipe_starts_the_autopilot_and_missing_keys_are_left_alone():
    server = ServerState(
        marks={Directory.RECIPE: "old", Directory.AUTOPILOT_KEYS: "keys"}, copies={"shop": "copy"}
    )
    assert steps(directory(), machines(server=server)) == [
        SendDirectory("web-1", "the recipe", Directory.RECIPE, replaces="old"),
        RunTask("web-1", "", tasks.StartAutopilot()),
    ]


def test_an_older_proa_changes_nothing():
    states = machines(server=ServerState(proa_version="0.10.0"))
    assert "upgrade Proa" in rejection(directory(cloud_config=b"new"), states).hint


# --- Applications ---


def test_changed_files_are_deployed_and_then_copied_for_the_autopilot():
    assert steps(with_shop(source_hash="new", copy_mark="new"), machines()) == [
        DeployApp("shop", {"web-1": 2, "web-2": 2}),
        SendCopy("web-1", "shop"),
    ]


def test_unchanged_files_are_deployed_again_after_a_rollback_on_one_machine():
    states = machines()
    rolled_back = AppState(revision=1, source_hash="a", source_revision=1)
    states["web-2"] = replace(states["web-2"], apps={"shop": rolled_back})
    assert steps(directory(), states) == [DeployApp("shop", {"web-1": 2, "web-2": 1})]


def test_a_revision_of_unknown_source_is_never_called_unchanged():
    states = machines(apps={"shop": AppState(revision=7, user="ann@laptop")})
    own = with_shop(user="ann@laptop")
    assert steps(own, states) == [DeployApp("shop", {"web-1": 7, "web-2": 7})]
    made = plan.make(with_shop(user="bob@desk"), states, {})
    assert "for somebody else" in made.skipped[0] and not made.is_complete


def test_a_deployment_to_other_machines_does_not_hide_a_colleagues_revision():
    moved = replace(SHOP, machines=("web-3",))
    with pytest.raises(UserError, match="revision 3, on web-1"):
        plan_apps.deployment(moved, {"web-3": AppState(), "web-1": COLLEAGUES}, may_overwrite=False)
    step = plan_apps.deployment(moved, {"web-3": AppState(), "web-1": RUNNING}, may_overwrite=False)
    assert step.replaces == {"web-3": 0}


def test_an_automatic_update_is_neither_undone_nor_a_conflict():
    states = machines(apps={"shop": replace(RUNNING, revision=9)})
    assert steps(directory(), states) == []
    assert steps(with_shop(source_hash="new"), states)[0].replaces == {"web-1": 9, "web-2": 9}


@pytest.mark.parametrize("source_hash", ["b", "edited here"])
def test_an_outdated_checkout_does_not_undo_a_colleagues_application(source_hash):
    states = machines(apps={"shop": COLLEAGUES})
    error = rejection(with_shop(source_hash=source_hash), states)
    assert error.kind is ErrorKind.WRONG_STATE
    assert "bob@desk" in error.message and "shop, revision 3" in error.message
    overwriting = replace(with_shop(source_hash=source_hash), may_overwrite=True)
    assert steps(overwriting, states) == [DeployApp("shop", {"web-1": 3, "web-2": 3})]


def test_a_checkout_that_has_the_colleagues_revision_deploys():
    current = with_shop(source_hash="edited here", known_revision=3)
    assert steps(current, machines(apps={"shop": COLLEAGUES}))[0].app == "shop"


def test_an_interrupted_deployment_is_not_taken_for_a_colleagues():
    states = machines(apps={"shop": COLLEAGUES})
    assert steps(with_shop(source_hash="c"), states) == [RecordRevision("shop", 3)]
    assert steps(with_shop(source_hash="d", attempted=("c", "failed")), states)[0].app == "shop"


def test_an_outdated_checkout_does_not_undo_a_colleagues_cloud_config():
    states = machines()
    states["web-2"] = replace(states["web-2"], deployed=5, cloud_config="the colleague's")
    assert rejection(directory(), states).kind is ErrorKind.WRONG_STATE
    assert steps(directory(may_overwrite=True), states)[0].machine == "web-2"


def test_a_machine_that_was_off_catches_up():
    states = machines()
    older = AppState(revision=1, source_hash="a", source_revision=1)
    states["web-2"] = replace(states["web-2"], deployed=1, cloud_config="", apps={"shop": older})
    assert list(map(type, steps(directory(), states))) == [SendCloudConfig, DeployApp]


def test_a_removed_application_does_not_come_back_by_itself():
    states = machines(apps={"shop": AppState(was_removed=True)})
    assert steps(directory(), states) == []
    assert "removed it from web-1" in plan.make(directory(), states, {}).skipped[0]


@pytest.mark.parametrize(("source_hash", "is_complete"), [("b", True), ("c", False), ("", False)])
def test_a_skipped_application_counts_as_unchanged_only_if_it_is(source_hash, is_complete):
    made = plan.make(with_shop(source_hash=source_hash, skip_reason="no secrets"), machines(), {})
    assert (made.skipped, made.is_complete) == (("no secrets",), is_complete)


def test_an_application_waits_until_all_its_machines_answer():
    states = machines(1)
    assert steps(with_shop(source_hash="new"), states) == [SkipMachine("web-2", "no route")]
    made = plan.make(with_shop(source_hash="new"), states, {"web-2": "no route"})
    assert "web-2 cannot be reached" in made.skipped[0]
