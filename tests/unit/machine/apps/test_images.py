"""Which image a deployment gets while the registry is down."""

import pytest

from proa.machine.apps import images
from proa.machine.apps.errors import Reporter, Unavailable
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import Completed, System
from proa.wire.apps import Pin

SERVICE = {"image": "shop:1"}
TAGGED = {"Id": "old", "RepoDigests": ["shop@sha256:old"]}
SILENT = Reporter(lambda _: None, lambda _: None)


@pytest.fixture
def app(tmp_path):
    refused = Completed(1, "dial tcp 192.0.2.1:443: connect: connection refused")
    return App(System(tmp_path, run=lambda *_: refused), "shop")


@pytest.mark.parametrize("tagged", [TAGGED, None])
def test_the_running_image_stays_whatever_the_local_tag_is(app, monkeypatch, tagged):
    monkeypatch.setattr(images, "describe", lambda *_: tagged)
    running = Pin("shop:1", "shop:1@sha256:new", "new")
    app.save(Revision(number=1, model={}, images={"web": running}))
    app.change_state(current=1)
    assert images.pin_newest(app, SERVICE, SILENT) == running


def test_a_first_deployment_uses_the_local_tag(app, monkeypatch):
    monkeypatch.setattr(images, "describe", lambda *_: TAGGED)
    assert images.pin_newest(app, SERVICE, SILENT) == Pin("shop:1", "shop:1@sha256:old", "old")


def test_an_outage_without_any_image_is_no_fault_of_the_revision(app, monkeypatch):
    monkeypatch.setattr(images, "describe", lambda *_: None)
    with pytest.raises(Unavailable):
        images.pin_newest(app, SERVICE, SILENT)
