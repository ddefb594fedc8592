"""What a machine decides about a revision, from the project that Compose prints."""

from dataclasses import replace

import pytest

from proa.machine.apps import model, readiness, routes
from proa.machine.apps.checks import validation
from proa.machine.apps.containers import Container
from proa.machine.apps.errors import AppError
from proa.machine.apps.readiness import Answer, Expectation
from proa.machine.apps.store import Revision, Route
from proa.wire import app_settings
from proa.wire.apps import Pin
from proa.wire.errors import UserError

DONE = {"condition": "service_completed_successfully"}
STARTED = {"condition": "service_started"}
ROUTE = Route("shop.example.org", True, "web", 8080)


def revision(services, **fields):
    pins = {name: Pin(name, name, f"id of {name}") for name in services}
    return Revision(**{"model": {"services": services}, "images": pins, **fields})


def port(published, target):
    return {"published": str(published), "target": target, "protocol": "tcp"}


SHOP = {
    "db": {"image": "db"},
    "cache": {"image": "cache"},
    "migrate": {"image": "shop", "depends_on": {"db": STARTED}},
    "web": {"image": "shop", "depends_on": {"migrate": DONE, "optional": STARTED}},
}


def test_jobs_run_before_any_service_that_they_do_not_need():
    assert model.stages({"services": SHOP}) == [["db"], ["migrate"], ["cache", "web"]]


@pytest.mark.parametrize(
    ("changed", "restarted"),
    [("web", {"web"}), ("db", {"db", "migrate", "web"}), ("migrate", {"migrate"})],
)
def test_a_service_restarts_with_those_that_it_needs(changed, restarted):
    old = model.definitions(revision(SHOP))
    new = model.definitions(revision({**SHOP, changed: {**SHOP[changed], "user": "1"}}))
    assert {name for name in old if old[name] != new[name]} == restarted


def test_requests_wait_for_what_they_may_need_and_not_for_workers():
    services = {**SHOP, "worker": {}, "undeclared": {}, "ui": {"depends_on": {"web": STARTED}}}
    shop = revision(services, routes=(ROUTE,))
    shop = replace(shop, images={**shop.images, "worker": shop.images["web"]})
    has_port = {"Config": {"ExposedPorts": {"1/tcp": {}}}}
    images = dict.fromkeys(("web", "worker", "undeclared", "ui"), has_port)
    assert model.needed_by_requests(shop, images) == {"web", "migrate", "db", "undeclared"}


def test_a_worker_is_known_by_its_build_although_its_image_has_another_id():
    builds = {
        "web": {"build": {"context": "/a"}},
        "worker": {"build": {"context": "/a", "tags": ["worker"]}},
        "api": {"build": {"context": "/a", "dockerfile": "api"}},
    }
    hashes = model.build_hashes({"services": builds})
    shop = revision({name: {} for name in (*builds, "beat")}, routes=(ROUTE,), builds=hashes)
    shop = replace(shop, images={**shop.images, "beat": shop.images["worker"]})
    images = {name: {"Config": {"ExposedPorts": {"1/tcp": {}}}} for name in shop.services}
    assert model.needed_by_requests(shop, images) == {"web", "api"}


ON_FAILURE = {"restart_policy": {"condition": "on-failure", "max_attempts": 2}}


@pytest.mark.parametrize(
    ("name", "keys", "policy", "may_finish"),
    [
        ("cache", {}, "on-failure", True),
        ("cache", {"restart": "on-failure:5", "ports": [port(1, 1)]}, "on-failure:5", False),
        ("cache", {"deploy": {"restart_policy": {"condition": "any"}}}, "always", False),
        ("web", {"restart": "no"}, "no", False),
        ("migrate", {}, "no", True),
        ("migrate", {"deploy": ON_FAILURE}, "on-failure:2", True),
        ("migrate", {"restart": "always"}, "no", True),
    ],
)
def test_only_its_own_policy_restarts_a_service_after_success(name, keys, policy, may_finish):
    shop = revision({**SHOP, name: {**SHOP[name], **keys}}, routes=(ROUTE,), permanent=(name,))
    assert (model.restart_policy(shop, name), model.may_finish(shop, name)) == (policy, may_finish)


def test_a_deployment_must_not_forget_a_file_or_profile():
    current = revision({}, number=3, selection=("-f prod.yaml", "--profile backup"))
    validation.check_selection(("--profile backup", "--profile more", "-f prod.yaml"), current)
    with pytest.raises(AppError, match="revision 3 was deployed with -f prod"):
        validation.check_selection(("--profile backup",), current)


def test_the_list_of_changes_has_no_values():
    old = revision(SHOP)
    new = revision({**SHOP, "db": {"image": "db", "environment": {"PASSWORD": "horse"}}})
    new = replace(new, images={**old.images, "cache": Pin("cache", "cache", "newer")})
    assert validation.changes(new, old) == (
        "cache: new image for cache",
        "db: changed environment",
        "migrate: restarts with a service that it needs",
        "web: restarts with a service that it needs",
    )
    assert validation.changes(old, old) == ()


def test_a_health_check_of_the_image_keeps_its_timing():
    image = {"Config": {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 20 * 10**9}}}
    completed = model.complete(revision({"web": {}}))["services"]["web"]
    assert "healthcheck" not in completed
    assert model.health_seconds({}, image) == 60
    assert model.health_seconds({"healthcheck": {"disable": True}}, image) == 0


@pytest.mark.parametrize(
    ("services", "domain", "chosen"),
    [
        ({"web": {"ports": [port(3000, 3000), port(222, 22)]}}, "a.org", ("web", 3000)),
        ({"web": {"ports": [port(80, 81)]}, "ui": {"ports": [port(1, 2)]}}, "a.org", ("web", 81)),
        ({"web": {"expose": ["9000"]}, "db": {"ports": [port(1, 5432)]}}, "a.org", ("web", 9000)),
        ({"web": {"ports": [port(80, 81)]}, "ui": {"expose": ["2"]}}, "a.org=ui", ("ui", 2)),
        ({"image": {}}, "a.org", ("image", 2368)),
        ({"web": {}}, "a.org=web:5432", ("web", 5432)),
    ],
)
def test_a_domain_leads_to_the_obvious_service(services, domain, chosen):
    images = {"image": {"Config": {"ExposedPorts": {"2368/tcp": {}, "53/udp": {}}}}}
    domains = app_settings.read({"domain": domain}).domain
    (route,) = routes.choose({"services": services}, domains, images)
    assert (route.service, route.port) == chosen


def test_proa_does_not_guess_between_two_services():
    services = {"web": {"ports": [port(1, 1)]}, "admin": {"ports": [port(2, 2)]}}
    with pytest.raises(AppError, match="it could be web:1 or admin:2"):
        routes.choose({"services": services}, app_settings.read({"domain": "a.org"}).domain, {})


@pytest.mark.parametrize(
    ("service", "image", "reason"),
    [
        ({"volumes": [{"type": "volume", "target": "/data"}]}, {}, "can write to /data"),
        ({}, {"Config": {"Volumes": {"/var/lib": {}}}}, "can write to /var/lib"),
        ({"container_name": "web"}, {}, "has a container_name"),
        ({"ports": [port(25, 25)]}, {}, "publishes a port"),
        ({"network_mode": "host"}, {}, "has a fixed address"),
        ({"network_mode": "none"}, {}, "needs one container in a network"),
        ({"deploy": {"replicas": 2}}, {}, "needs one container in a network"),
    ],
)
def test_a_service_with_state_never_runs_twice(service, image, reason):
    new = revision({"web": service}, routes=(ROUTE,), x_proa={"beside": True})
    with pytest.raises(AppError, match=reason):
        validation.check(new, {}, {"web": image})


@pytest.mark.parametrize(
    ("container", "expected", "elapsed", "is_final"),
    [
        ({}, {}, 0, None),
        ({"status": "exited"}, {"may_finish": True}, 0, None),
        ({"status": "exited"}, {"grace": 60}, 0, True),
        ({"restarts": 1}, {}, 1, True),
        ({"status": "restarting"}, {"grace": 60}, 30, False),
        ({"status": "restarting"}, {"grace": 60}, 61, True),
        ({"status": "restarting", "ran_out_of_memory": True}, {"grace": 60}, 5, True),
        ({"restarts": 3, "age": 40}, {"grace": 60}, 61, None),
        ({"health": "starting"}, {"health_seconds": 900}, 600, False),
        ({"health": "starting"}, {"health_seconds": 90}, 91, True),
        ({"health": "unhealthy"}, {"health_seconds": 15, "timeout": 600}, 500, False),
    ],
)
def test_when_a_container_is_ready_or_given_up(container, expected, elapsed, is_final):
    started = Container(id="", name="", service="web", **container)
    problem = readiness.of_container(started, Expectation(**expected), elapsed)
    assert (problem and problem.is_final) == is_final


@pytest.mark.parametrize(
    ("status", "elapsed", "is_final"),
    [(404, 0, None), (None, 200, False), (503, 200, False), (503, 301, True), (500, 6, True)],
)
def test_a_service_that_is_still_starting_gets_more_time(status, elapsed, is_final):
    answer = Answer(url="", status=status, seconds=elapsed)
    problem = readiness.of_answer(answer, Expectation(), elapsed)
    assert (problem and problem.is_final) == is_final


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("https://Shop.Example.org./", "https://shop.example.org"),
        ("bücher.example", "https://xn--bcher-kva.example"),
        ("http://192.0.2.1=web", "http://192.0.2.1"),
    ],
)
def test_domains_can_be_written_as_people_copy_them(text, url):
    assert app_settings.read({"domain": text}).domain[0].url == url


@pytest.mark.parametrize(
    "settings",
    [
        *({"domain": text} for text in ("*.a.org", "a.org/..", "a.org:80", "192.0.2.1", "{env.X}")),
        {"domain": ["a.org", "A.org"]},
        {"domain": "a.org=web:0"},
        {"domain": "a.org/api a.org/api/"},
        {"domain": "a.org http://a.org/api"},
        {"domain": "a.org/api", "check": "/apis"},
        {"domains": "a.org"},
        {"check": "health"},
        {"beside": "maybe"},
        {"acme_directory": "http://ca/dir"},
    ],
)
def test_invalid_settings_are_refused(settings):
    with pytest.raises(UserError):
        app_settings.read(settings)
