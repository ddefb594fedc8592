"""The platforms that Proa runs on. ``make`` creates the files that this table names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from proa.wire.architecture import AMD64, Architecture


@dataclass(frozen=True)
class Platform:
    """A platform, and how to start a machine there.

    ``VERSION`` in ``files`` and ``start`` is that of the release. ``memory`` is the smallest that
    works, in MiB. ``configuration`` says where the machine finds its cloud-config. Clouds do not
    need drivers for real hardware; other platforms work best with the ``generic`` kernel. An image
    is ``configurable`` if it has no configuration already.
    """

    title: str
    files: tuple[str, ...]
    configuration: str
    start: tuple[str, ...]
    memory: int = 512
    generic: bool = False
    configurable: bool = True


QCOW2 = "proa-VERSION.qcow2"
VMDK = "proa-VERSION.vmdk"
VHD = "proa-VERSION.vhd"
FIXED_VHD = "proa-VERSION-fixed.vhd"
GCE = "proa-VERSION-gce.tar.gz"
VIRTUALBOX = "proa-VERSION-virtualbox.ova"
VMWARE = "proa-VERSION-vmware.ova"
XEN = "proa-VERSION-xen.cfg"
VAGRANT_LIBVIRT = "proa-VERSION-vagrant-libvirt.box"
VAGRANT_VIRTUALBOX = "proa-VERSION-vagrant-virtualbox.box"
VAGRANT = "proa-VERSION-vagrant.json"
ISO = "proa-VERSION.iso"
PXE_KERNEL = "proa-VERSION-pxe-vmlinuz"
PXE_INITRD = "proa-VERSION-pxe-initrd"
PXE = "proa-VERSION-pxe.ipxe"
PXE_EFI = "proa-VERSION-pxe.efi"

_USER_DATA = "the instance's user data"
_DISK = "a second disk with the label cidata"

PLATFORMS: Mapping[str, Platform] = {
    "ec2": Platform(
        "Amazon EC2",
        (VMDK,),
        _USER_DATA,
        (
            f"aws s3 cp {VMDK} s3://BUCKET/",
            "aws ec2 import-snapshot --disk-container"
            f' "Format=VMDK,UserBucket={{S3Bucket=BUCKET,S3Key={VMDK}}}"',
            "aws ec2 register-image --name proa-VERSION --architecture x86_64 --ena-support"
            " --virtualization-type hvm --boot-mode uefi-preferred --root-device-name /dev/xvda"
            ' --block-device-mappings "DeviceName=/dev/xvda,Ebs={SnapshotId=SNAPSHOT}"',
        ),
    ),
    "gce": Platform(
        "Google Compute Engine",
        (GCE,),
        "the instance's metadata user-data",
        (
            f"gcloud storage cp {GCE} gs://BUCKET/",
            f"gcloud compute images create proa --source-uri gs://BUCKET/{GCE}"
            " --guest-os-features UEFI_COMPATIBLE,GVNIC",
            "gcloud compute instances create web-1 --image proa"
            " --metadata-from-file user-data=user-data",
        ),
    ),
    "azure": Platform(
        "Microsoft Azure",
        (FIXED_VHD,),
        "the machine's custom data",
        (
            f"azcopy copy {FIXED_VHD} 'https://ACCOUNT.blob.core.windows.net/images/' --blob-type"
            " PageBlob",
            "az image create --name proa --resource-group GROUP --os-type Linux"
            f" --hyper-v-generation V2 --source https://ACCOUNT.blob.core.windows.net/images/{FIXED_VHD}",
        ),
    ),
    "openstack": Platform(
        "OpenStack",
        (QCOW2,),
        _USER_DATA,
        (
            "openstack image create --disk-format qcow2 --container-format bare"
            f" --file {QCOW2} proa-VERSION",
            "openstack server create --image proa-VERSION --flavor FLAVOUR --key-name KEY"
            " --user-data user-data web-1",
        ),
    ),
    "rackspace": Platform(
        "Rackspace and XenServer", (VHD,), "a config drive", ("import the disk as an image",)
    ),
    "digitalocean": Platform(
        "DigitalOcean",
        (QCOW2,),
        _USER_DATA,
        ("upload the file as a custom image, then create a droplet from it",),
    ),
    "proxmox": Platform(
        "Proxmox VE",
        (QCOW2,),
        "a cloud-init drive",
        (
            "qm create 100 --name web-1 --memory 1024 --net0 virtio,bridge=vmbr0 --scsihw"
            f" virtio-scsi-pci --scsi0 local-lvm:0,import-from=$PWD/{QCOW2} --ide2"
            " local-lvm:cloudinit --boot order=scsi0 --serial0 socket",
            "qm set 100 --sshkeys ~/.ssh/id_ed25519.pub --ipconfig0 ip=dhcp",
            "qm start 100",
        ),
    ),
    "qemu": Platform(
        "QEMU and libvirt",
        (QCOW2,),
        "-fw_cfg or a disk with the label cidata",
        (
            f"qemu-system-x86_64 -accel kvm -cpu host -m 1024 -drive if=virtio,file={QCOW2}"
            " -nic user,model=virtio,hostfwd=tcp:127.0.0.1:2222-:22 -nographic"
            " -fw_cfg name=opt/org.proa/user-data,file=user-data",
        ),
    ),
    "virtualbox": Platform(
        "VirtualBox",
        (VIRTUALBOX,),
        _DISK,
        (f"VBoxManage import {VIRTUALBOX}", "VBoxManage startvm proa-VERSION --type headless"),
    ),
    "vmware": Platform(
        "VMware",
        (VMWARE, VMDK),
        "the properties of the OVF template",
        (
            "ovftool --name=web-1 --datastore=DATASTORE --network=NETWORK --powerOn"
            f' --prop:user-data="$(base64 -w0 user-data)" {VMWARE}'
            " vi://USER@VCENTER/DATACENTER/host/CLUSTER",
        ),
    ),
    "hyperv": Platform(
        "Hyper-V",
        (VHD,),
        _DISK,
        (
            f"convert the file with `Convert-VHD {VHD} {VHD}x`, then create a generation 2 machine"
            " without Secure Boot from it",
        ),
    ),
    "xen": Platform("Xen", (QCOW2, XEN), _DISK, (f"xl create {XEN}",)),
    "vagrant": Platform(
        "Vagrant",
        (VAGRANT_LIBVIRT, VAGRANT_VIRTUALBOX, VAGRANT),
        "the box itself",
        (f"vagrant box add {VAGRANT}", "vagrant init proa", "vagrant up", "vagrant ssh"),
        configurable=False,
    ),
    "iso": Platform(
        "CD or USB stick",
        (ISO,),
        _DISK,
        (f"dd if={ISO} of=/dev/sdX bs=4M conv=fsync",),
        memory=1024,
        generic=True,
    ),
    "pxe": Platform(
        "Network boot",
        (PXE_EFI, PXE, PXE_KERNEL, PXE_INITRD),
        "the image itself, or cloud-config-url= on the kernel command line",
        (f"put the files on a web server; boot {PXE_EFI} with UEFI HTTP boot, or {PXE} with iPXE",),
        memory=1024,
        generic=True,
    ),
}

_GALLERY = "--resource-group GROUP --gallery-name proa"
_START_ON_ARM64 = {
    "ec2": (
        *PLATFORMS["ec2"].start[:2],
        "aws ec2 register-image --name proa-VERSION --architecture arm64 --ena-support"
        " --virtualization-type hvm --boot-mode uefi --root-device-name /dev/xvda"
        ' --block-device-mappings "DeviceName=/dev/xvda,Ebs={SnapshotId=SNAPSHOT}"',
    ),
    "gce": (
        PLATFORMS["gce"].start[0],
        f"gcloud compute images create proa-arm64 --source-uri gs://BUCKET/{GCE}"
        " --architecture ARM64 --guest-os-features UEFI_COMPATIBLE,GVNIC",
        "gcloud compute instances create web-1 --image proa-arm64 --machine-type c4a-standard-1"
        " --metadata-from-file user-data=user-data",
    ),
    # Only the images of a gallery have an architecture.
    "azure": (
        PLATFORMS["azure"].start[0],
        f"az sig create {_GALLERY}",
        f"az sig image-definition create {_GALLERY} --gallery-image-definition proa-arm64"
        " --publisher proa --offer proa --sku arm64 --os-type Linux --hyper-v-generation V2"
        " --architecture Arm64",
        f"az sig image-version create {_GALLERY} --gallery-image-definition proa-arm64"
        " --gallery-image-version NUMBER --os-vhd-storage-account ACCOUNT"
        f" --os-vhd-uri https://ACCOUNT.blob.core.windows.net/images/{FIXED_VHD}",
    ),
    "openstack": (
        "openstack image create --disk-format qcow2 --container-format bare"
        " --property hw_architecture=aarch64 --property hw_firmware_type=uefi"
        f" --file {QCOW2} proa-VERSION",
        PLATFORMS["openstack"].start[1],
    ),
    "qemu": (
        "qemu-system-aarch64 -machine virt,gic-version=max -accel kvm -cpu host -m 1024"
        f" -bios /usr/share/qemu-efi-aarch64/QEMU_EFI.fd -drive if=virtio,file={QCOW2}"
        " -nic user,model=virtio,hostfwd=tcp:127.0.0.1:2222-:22 -nographic"
        " -fw_cfg name=opt/org.proa/user-data,file=user-data",
    ),
    "iso": PLATFORMS["iso"].start,
    "pxe": PLATFORMS["pxe"].start,
}


def platforms_for(architecture: Architecture) -> Mapping[str, Platform]:
    """Return the platforms that have images for an architecture, with the commands for it."""
    if architecture == AMD64:
        return PLATFORMS
    platforms = {
        name: replace(PLATFORMS[name], start=start) for name, start in _START_ON_ARM64.items()
    }
    # Its firmware and its kernel keep more copies of the image.
    return platforms | {"pxe": replace(platforms["pxe"], memory=1536)}
