"""The lab's provider, which also turns a Debian in a container into Proa in systemd-nspawn."""

import contextlib
import json
import shutil
from pathlib import Path

from proa.factory.image import assemble
from proa.install import remote_images
from proa.lab.machines import rented, wireguard
from proa.lab.provider import FLEET, Provider
from proa.testbed import process, up
from proa.testbed.machines import nspawn
from proa.wire import manifest


class FastProvider(Provider):
    def type(self, command, *expected, status=0, directory=FLEET):
        """Run a command on the laptop, check its status and its output, and return that."""
        done = self.run(command, directory)
        print(f"$ {command}\n{done.stdout}", flush=True)
        assert status in (None, done.returncode), done.stdout
        assert all(text in done.stdout for text in expected), done.stdout
        return done.stdout

    def give_checks_an_equal_share(self):
        """Let an emulated server keep to a short check interval while it is being set up.

        There, a check needs 12 s of processor time, and gets only a twelfth of a busy processor.
        This gives it the same share as other services. More would be taken from etcd.
        """
        path = "/etc/systemd/system/proa-update.service.d/lab.conf"
        files = [{"path": path, "content": "[Service]\nCPUWeight=100\n"}]
        with (self.laptop.home / FLEET / "cloud-config.yaml").open("a") as config:
            config.write(f"write_files: {json.dumps(files)}\n")

    def maintain_servers(self):
        super().maintain_servers()
        for order in self.laptop.home.glob("order-*"):  # from support.laptop
            try:
                self._replace_system(order.name.removeprefix("order-"), order)
            finally:
                shutil.rmtree(order)

    def _replace_system(self, name, order):
        process.stop(self.containers[name], grace=0)
        old = rented.container_directory(self.machines, name)
        images = remote_images.DIRECTORY.lstrip("/")
        has_images = not (order / "release" / manifest.USR).exists()
        if has_images:
            _link_images(old / "root" / images, order / "release")
        assemble.restore_disk(order / "release")
        guest = nspawn.create(
            self.site.machines / name,
            nspawn.new_record(name),
            self.machines.emulator,
            disk=order / "release/disk.raw",
            ssh_keys=[],
            user_data="",
        )
        nspawn._write_files(guest.directory, self.addresses[name])
        nspawn._connect(guest, self.machines.network, self.addresses[name])
        root = guest.directory / "root"
        wireguard.add(root, self.site.cache, self.machines.emulator)
        shutil.copytree(order / "seed", root / "var/lib/proa/seed")
        if has_images:
            (old / "root" / images).rename(root / images)
        (root / rented.BUILDER_CACHE).parent.mkdir(mode=0o700)
        (old / "root" / rented.BUILDER_CACHE).rename(root / rented.BUILDER_CACHE)
        shutil.rmtree(old)
        self.machines.machines[name] = guest
        self.machines.shells[name] = guest.shell(self.site.ssh_key)
        self.machines.start(name)
        up.wait_for_boot(guest, self.machines.shells[name], lambda _: None)


def _link_images(images, release):
    files = manifest.load((release / manifest.MANIFEST).read_bytes()).files
    for name in remote_images.NOT_DOWNLOADED:
        (release / name).symlink_to(next(images.glob(f"targets/*/{files[name].sha256}.*")))


@contextlib.contextmanager
def running(site):
    with contextlib.ExitStack() as stack:
        provider = FastProvider(site, stack, print)
        provider.install_proa(str(Path(__file__).with_name("laptop.py")))
        yield provider
