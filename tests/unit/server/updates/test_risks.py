"""Commands warn about a version that has failed, or that lacks an extension."""

import pytest

from proa.server.model import RolloutState, Rules
from proa.server.updates import channels, machines, rollouts
from proa.wire.omaha import Event
from support import fleet
from support.fleet import app
from support.hosts import Host

pytestmark = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


@pytest.fixture
def server(update_server, join):
    update_server.point("stable", "1.0.0")
    update_server.ask(app("web-1", track="stable"))
    machines.approve_all(update_server.context)
    return update_server


def test_a_version_that_has_stopped_elsewhere_gives_a_warning(server, join):
    join(3, failure_rate=1)
    assert not rollouts.start_rollout(server.context, "alpha", "1.1.0", Rules()).warnings
    server.run(3600, lambda: server.rollout.state is RolloutState.STOPPED, step=60)
    server.ask(app("web-1", track="stable"))
    (warning,) = rollouts.start_rollout(server.context, "stable", "1.1.0").warnings
    assert warning.startswith("The rollout of 1.1.0 on alpha was stopped: ")
    assert "failed on 1 of 1" in warning

    assert not rollouts.start_rollout(server.context, "alpha", "1.2.0").warnings
    assert channels.set_channel(server.context, "beta", "1.1.0").warnings == (warning,)


def test_a_rollback_without_a_rollout_gives_a_warning(server):
    server.point("alpha", "1.1.0")
    server.ask(app("m1", events=(Event(3, 0, 44, error_version="1.1.0", reason="no web"),)))
    warnings = rollouts.start_rollout(server.context, "stable", "1.1.0").warnings
    assert warnings == ["1.1.0 has failed on m1 in alpha: no web."]


def test_a_rollout_that_has_continued_gives_no_warning(server):
    rollouts.start_rollout(server.context, "stable", "1.1.0")
    rollouts.stop_rollout(server.context, "stable")
    assert channels.set_channel(server.context, "beta", "1.1.0").warnings
    rollouts.continue_rollout(server.context, "stable")
    assert not channels.set_channel(server.context, "beta", "1.1.0").warnings


def test_taking_back_says_that_machines_need_a_signature(server):
    rollouts.start_rollout(server.context, "stable", "1.1.0")
    server.ask(app("web-1", "1.1.0", track="stable"))
    summary = rollouts.take_back(server.context, "stable").summary
    assert summary.endswith("Without your signature, 1.1.0 stays on 1 machine.")


def test_a_lost_extension_gives_warnings_while_machines_may_use_it(tmp_path, database):
    host, lost = Host(tmp_path), "1.0.0 has the extension compose, but {} does not"
    host.ok("keys init")
    assert "warning" not in host.publish("1.0.0", "compose", "podman").err
    assert lost.format("1.1.0") in host.publish("1.1.0", "podman").err
    assert "warning" not in host.publish("1.2.0", "podman").err
    with fleet.opened(tmp_path / "server.db", host.repository) as server:
        server.ask(app("m1", "1.0.0"))
        machines.approve_all(server.context)
        assert lost.format("1.3.0") in host.publish("1.3.0", "podman").err
        assert "warning" not in host.publish("1.4.0", "compose", "podman").err

        warning = "1.1.0 lacks the extension compose, which up to 1 machine may use"
        assert warning in host.ok("rollout start alpha 1.1.0").err
        server.ask(app("m1", events=(Event(3, 0, 13, error_version="1.1.0"),)))
        assert any(note.startswith(warning) for note in server.rollout.notes)
    assert warning in host.ok("channel set alpha 1.1.0").err
    for line in ("channel set beta 1.1.0", "channel set alpha 1.4.0"):
        assert "warning" not in host.ok(line).err
