"""What Proa creates on a machine has a limit, and is given up before data is."""

import json
import time

import pytest

from support import apps, effort
from support.apps import ledgers

pytestmark = [pytest.mark.machine, pytest.mark.slow]

WEB = "web-1"
MB = 1_000_000
EARLY, DEPLOYMENTS = (30, 365) if effort.IS_THOROUGH else (10, 30)

# An image that can run dd, and a shorter wait for stable containers, which would take an hour.
PREPARE = """
mkdir /run/tools && cd /run/tools && ln -s usr/lib lib && ln -s usr/lib64 lib64
cp -L --parents -t . /usr/bin/dd $(ldd /usr/bin/dd | grep -o '/[^ ]*' | sed 's|^/lib|/usr/lib|')
tar -c . | docker import - tools
cd /usr/lib/python3/dist-packages/proa/machine/apps
cp -a . /run/apps && rm /run/apps/__pycache__/readiness.*
sed -i 's/^STABLE_SECONDS = 10$/STABLE_SECONDS = 0/' /run/apps/readiness.py
mount --bind /run/apps $PWD
"""
DOCKERFILE = """\
FROM tools AS first
RUN ["dd", "if=/dev/urandom", "of=/dependencies", "bs=1M", "count=1"]
COPY version /
RUN ["dd", "if=/dev/urandom", "of=/objects", "bs=1M", "count={objects}"]
RUN ["dd", "if=/dev/urandom", "of=/program", "bs=1M", "count={program}"]
FROM base
COPY --from=first /dependencies /program /
"""


class Project(apps.Workstation):
    """An application that is built on the machine, and has a volume."""

    def send(self, version, *, objects=3, program=1, **more):
        web = {
            "build": "web",
            "command": "sleep 1d",
            "init": True,
            "volumes": ["/usr:/usr:ro", "data:/data"],
        }
        self.write({"web": web, **more}, volumes={"data": {}})
        (self.directory / "web").mkdir(exist_ok=True)
        dockerfile = DOCKERFILE.format(objects=objects, program=program)
        (self.directory / "web/Dockerfile").write_text(dockerfile)
        (self.directory / "web/version").write_text(str(version))
        self.deploy(WEB)

    def sudo(self, script):
        return self.machines.shells[WEB].run("sudo sh -e", stdin=script.encode(), timeout=600)

    def in_container(self, command):
        return self.sudo(f"docker exec {self.directory.name}-web-1 {command}")

    def build_cache(self):
        usage = "curl -s --unix-socket /run/docker.sock 'http://docker/system/df?type=build-cache'"
        return json.loads(self.sudo(usage))["BuildCache"] or []

    def free(self):
        return int(self.sudo("sync; df --output=avail -B1 / | tail -1"))

    def fill(self, leaving):
        """Let the application's data take all but a part of the disk."""
        size = int(self.sudo("df --output=size -B1 / | tail -1"))
        length = self.free() - int(size * leaving)
        self.in_container(f"fallocate --length {length} /data/{time.time_ns()}")

    def wait_for_space(self, expected, seconds):
        """Return what `proactl status` says about the space, as soon as that is ``expected``."""
        began = time.monotonic()
        while not expected(text := json.loads(self.sudo("proactl status --json"))["disk_space"]):
            assert time.monotonic() - began < seconds, text
            time.sleep(5)
        print(f"after {time.monotonic() - began:.0f} s: {text!r}")
        return text


@pytest.fixture(scope="module")
def lab(site, release, tmp_path_factory):
    with ledgers.running(site, release, tmp_path_factory.mktemp("workstation")) as lab:
        lab.add(WEB, "xfs", size=1 << 30)
        apps.prepare(lab.machines, WEB)
        Project(lab.machines, lab.home).sudo(PREPARE)
        yield lab


@pytest.fixture
def shop(lab):
    shop = Project(lab.machines, lab.home / "shop")
    yield shop
    shop.sudo(
        "rm -rf /var/lib/docker/volumes/shop_data/_data/*; proactl apps remove shop || true;"
        " docker volume prune --all --force"
    )


def test_a_removal_deletes_the_applications_build_cache_but_not_the_owners(shop):
    own = "services: {own: {build: {dockerfile_inline: 'FROM base\\n\\nWORKDIR /own'}}}"
    shop.sudo(f'mkdir /run/own; cd /run/own; echo "{own}" > compose.yaml; docker compose build')
    shop.send("removed")
    assert any("/objects" in entry["Description"] for entry in shop.build_cache())
    shop.proa("apps", "remove", "shop")
    left = [entry["Description"] for entry in shop.build_cache()]
    assert any("/own" in text for text in left)
    assert not any("/objects" in text or "/program" in text for text in left)


def test_replaced_containers_leave_no_empty_volumes_and_lose_no_files(shop):
    def volumes():
        return set(shop.sudo("docker volume ls -q --filter dangling=true").split())

    def extra(command):
        mounts = ["/usr:/usr:ro", "/scratch"]
        return {"image": "base", "command": command, "init": True, "volumes": mounts, "scale": 2}

    shop.send(1, idle=extra("sleep 1d"), busy=extra("sh -c 'touch /scratch/file; sleep 1d'"))
    shop.send(1, idle=extra("sleep 1d") | {"scale": 1}, busy=extra("sleep 1d") | {"scale": 1})
    left = [shop.sudo(f"ls /var/lib/docker/volumes/{name}/_data") for name in volumes()]
    assert left == ["file"]


def test_caches_go_before_old_revisions_and_snapshots_and_data_never_does(shop):
    def images():
        return len(shop.sudo("docker image ls -q localhost/proa/shop").split())

    def snapshots():
        return len(shop.sudo("ls /var/lib/proa/apps/shop/snapshots").split())

    # The cache's program may share its blocks with the image's, so only the objects free space.
    shop.send(0, objects=15, program=15)
    shop.in_container("touch /data/orders")
    for version in (1, 2, 3, 4):
        shop.send(version, objects=15, program=15)
    assert (images(), snapshots()) == (5, 3)
    shop.fill(leaving=0.13)
    shop.sudo("/usr/lib/proa/upkeep disk_cleanup")
    assert (shop.build_cache(), images(), snapshots()) == ([], 5, 3)

    shop.fill(leaving=0.1)
    for _ in range(2):  # the snapshots keep the images of their revisions
        shop.sudo("/usr/lib/proa/upkeep disk_cleanup")
    assert (images(), snapshots()) == (2, 0)
    shop.proa("apps", "rollback", "shop")
    assert "orders" in shop.in_container("ls /data")


def test_a_full_disk_is_reported_with_what_fills_it_until_there_is_space(shop):
    shop.send("full")
    shop.wait_for_space(lambda text: not text, 120)
    shop.in_container("sh -c 'dd if=/dev/zero of=/data/upload bs=1M || true'")
    text = shop.wait_for_space(lambda text: "takes" in text, 180)
    assert text.startswith("the disk is full; the volume data of shop takes ")
    shop.sudo("rm /var/lib/docker/volumes/shop_data/_data/upload")
    shop.wait_for_space(lambda text: not text, 120)


def in_use(shop):
    """Return the bytes and the files on the disk. Logs grow up to their own limits."""
    usage = "sync; du -sx --exclude=/var/log/journal --exclude=/var/lib/docker/proa-logs /"
    listed = (shop.sudo(f"{usage} {unit}") for unit in ("--block-size=1", "--inodes"))
    return tuple(int(line.split()[0]) for line in listed)


def test_a_year_of_deployments_needs_no_more_space_than_a_month(shop):
    def dependencies():
        return shop.in_container("sha256sum /dependencies")

    for version in range(1, EARLY + 1):
        shop.send(version)
        if version == 1:
            first = dependencies()
    early_bytes, early_files = in_use(shop)
    for version in range(EARLY + 1, DEPLOYMENTS + 1):
        shop.send(version)
        if version % 30 == 0:
            print(f"in use after {version}: {in_use(shop)}")
    late_bytes, late_files = in_use(shop)
    print(f"in use after {EARLY}: {early_bytes, early_files}; at the end: {late_bytes, late_files}")
    # Each build writes 5 MB. Docker's databases grow in steps, and reuse their pages.
    assert late_bytes <= early_bytes + MB
    assert late_files <= early_files + 10
    assert dependencies() == first, "the cache has lost what each build uses"
