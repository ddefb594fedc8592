"""Open Virtualization Format: a disk with the description of a virtual machine, in one file."""

from __future__ import annotations

import hashlib
import io
import tarfile
from dataclasses import dataclass
from pathlib import Path
from xml.sax.saxutils import quoteattr

MEMORY_MIB = 1024
CPUS = 2


@dataclass(frozen=True)
class Hypervisor:
    """The devices of a hypervisor, by CIM resource type and subtype.

    vSphere provides the properties on a CD, for which the machine needs a drive (``cd``).
    """

    system: str
    controller: tuple[int, str]
    network: str
    cd: str = ""


VIRTUALBOX = Hypervisor("virtualbox-2.2", (20, "AHCI"), "VirtioNet")
VMWARE = Hypervisor("vmx-14", (6, "VirtualSCSI"), "VmxNet3", "vmware.cdrom.remotepassthrough")

# Properties that people can set when they create a machine. machine/cloudconfig reads them.
_PROPERTIES = {
    "hostname": "Hostname",
    "public-keys": "SSH public key",
    "user-data": "Cloud-config, encoded with base64",
}


def describe(name: str, disk: Path, capacity: int, hypervisor: Hypervisor) -> str:
    """Return the OVF description of a machine with one disk, of ``capacity`` bytes."""
    controller, controller_type = hypervisor.controller
    memory = {"AllocationUnits": "byte * 2^20", "VirtualQuantity": MEMORY_MIB}
    network = {"Connection": "network", "ResourceSubType": hypervisor.network}
    items = [
        _item(1, 3, f"{CPUS} processors", VirtualQuantity=CPUS),
        _item(2, 4, f"{MEMORY_MIB} MB of memory", **memory),
        _item(3, controller, "disk controller", ResourceSubType=controller_type),
        _item(4, 17, "disk", AddressOnParent=0, HostResource="ovf:/disk/disk", Parent=3),
        _item(5, 10, "network card", AutomaticAllocation="true", **network),
    ]
    if hypervisor.cd:
        drive = {"AutomaticAllocation": "false", "ResourceSubType": hypervisor.cd}
        items += [
            _item(6, 5, "CD controller", Address=0),
            _item(7, 15, "CD drive", AddressOnParent=0, Parent=6, **drive),
        ]
    properties = "".join(
        f'<Property ovf:key="{key}" ovf:type="string" ovf:userConfigurable="true">'
        f"<Label>{label}</Label></Property>\n"
        for key, label in _PROPERTIES.items()
    )
    return f"""<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1"
 xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
 xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData"
 xmlns:vssd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_VirtualSystemSettingData">
<References>
<File ovf:id="file" ovf:href={quoteattr(disk.name)} ovf:size="{disk.stat().st_size}"/>
</References>
<DiskSection><Info>Disks</Info>
<Disk ovf:diskId="disk" ovf:fileRef="file" ovf:capacity="{capacity}"
 ovf:format="http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized"/>
</DiskSection>
<NetworkSection><Info>Networks</Info>
<Network ovf:name="network"><Description>A network with DHCP</Description></Network>
</NetworkSection>
<VirtualSystem ovf:id={quoteattr(name)}><Info>A Proa machine</Info><Name>{name}</Name>
<OperatingSystemSection ovf:id="96"><Info>Debian, 64 bits</Info></OperatingSystemSection>
<ProductSection><Info>Configuration</Info><Product>Proa</Product>
{properties}</ProductSection>
<VirtualHardwareSection ovf:transport="iso"><Info>Hardware</Info>
<System><vssd:ElementName>Hardware</vssd:ElementName><vssd:InstanceID>0</vssd:InstanceID>
<vssd:VirtualSystemType>{hypervisor.system}</vssd:VirtualSystemType></System>
{"".join(items)}</VirtualHardwareSection>
</VirtualSystem>
</Envelope>
"""


def _item(number: int, kind: int, name: str, **values: object) -> str:
    """Return a device. The schema requires its elements in alphabetical order."""
    fields = {"ElementName": name, "InstanceID": number, "ResourceType": kind, **values}
    elements = "".join(f"<rasd:{key}>{fields[key]}</rasd:{key}>" for key in sorted(fields))
    return f"<Item>{elements}</Item>\n"


def write(target: Path, description: str, disk: Path) -> None:
    """Write the archive: the description, hashes of both files, and the disk."""
    text = description.encode()
    with disk.open("rb") as file:
        disk_hash = hashlib.file_digest(file, "sha256").hexdigest()
    hashes = (
        f"SHA256({target.stem}.ovf)= {hashlib.sha256(text).hexdigest()}\n"
        f"SHA256({disk.name})= {disk_hash}\n"
    ).encode()
    with tarfile.open(target, "w", format=tarfile.USTAR_FORMAT) as tar:
        for name, data in ((f"{target.stem}.ovf", text), (f"{target.stem}.mf", hashes)):
            tar.addfile(_entry(name, len(data)), io.BytesIO(data))
        with disk.open("rb") as file:
            tar.addfile(_entry(disk.name, disk.stat().st_size), file)


def _entry(name: str, size: int) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.size = size
    entry.mode = 0o644
    return entry
