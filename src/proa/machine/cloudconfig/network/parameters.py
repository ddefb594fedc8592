"""The tables of the ``parameters`` of bonds and bridges.

Old names include the kernel's (Documentation/networking/bonding, bridge-utils), which version 1,
Debian's interfaces and OpenStack use.
"""

from __future__ import annotations

from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import accepts, mapping_of, words_of
from proa.machine.cloudconfig.network.values import (
    ADDRESS4,
    FLAG,
    ID,
    MAC,
    Setting,
    choice,
    number,
    span,
)


def _numbered(words: str) -> Type[str]:
    """Accept one of the words, or its number in the kernel."""
    by_number = {str(index): word for index, word in enumerate(words.split())}
    by_name = choice(*by_number.values())
    return accepts(by_name)(lambda value: by_number.get(value.word.strip()) or by_name.read(value))


_MODE = _numbered("balance-rr active-backup balance-xor broadcast 802.3ad balance-tlb balance-alb")
_HASH = _numbered("layer2 layer3+4 layer2+3 encap2+3 encap3+4 vlan+srcmac")
_MS = span("ms")
_SECONDS = span("s")
_STP: Type[object] = accepts(FLAG)(lambda value: "" if value.word == "kernel" else FLAG.read(value))


class BondParameters(Section):
    mode = Setting("Bond.Mode", _MODE, strict=True)
    transmit_hash_policy = Setting("Bond.TransmitHashPolicy", _HASH, old=("xmit_hash_policy",))
    lacp_rate = Setting("Bond.LACPTransmitRate", _numbered("slow fast"))
    mii_monitor_interval = Setting("Bond.MIIMonitorSec", _MS, old=("miimon",))
    up_delay = Setting("Bond.UpDelaySec", _MS, old=("updelay",))
    down_delay = Setting("Bond.DownDelaySec", _MS, old=("downdelay",))
    peer_notif_delay = Setting("Bond.PeerNotifyDelaySec", _MS, "not in netplan")
    learn_packet_interval = Setting("Bond.LearnPacketIntervalSec", _SECONDS, old=("lp_interval",))
    ad_select = Setting("Bond.AdSelect", _numbered("stable bandwidth count"))
    ad_actor_sys_prio = Setting("Bond.AdActorSystemPriority", number(1, 65535), "not in netplan")
    ad_user_port_key = Setting("Bond.AdUserPortKey", number(0, 1023), "not in netplan")
    ad_actor_system = Setting("Bond.AdActorSystem", MAC, "not in netplan")
    fail_over_mac_policy = Setting(
        "Bond.FailOverMACPolicy", _numbered("none active follow"), old=("fail_over_mac",)
    )
    arp_validate = Setting("Bond.ARPValidate", _numbered("none active backup all"))
    arp_interval = Setting("Bond.ARPIntervalSec", _MS)
    arp_ip_targets = Setting("Bond.ARPIPTargets", words_of(ADDRESS4), old=("arp_ip_target",))
    arp_all_targets = Setting("Bond.ARPAllTargets", _numbered("any all"))
    primary_reselect_policy = Setting(
        "Bond.PrimaryReselectPolicy", _numbered("always better failure"), old=("primary_reselect",)
    )
    resend_igmp = Setting("Bond.ResendIGMP", number(0, 255))
    packets_per_member = Setting(
        "Bond.PacketsPerSlave", number(0, 65535), old=("packets_per_slave",)
    )
    gratuitous_arp = Setting("Bond.GratuitousARP", number(0, 255), old=("num_grat_arp",))
    all_members_active = Setting("Bond.AllSlavesActive", FLAG, old=("all_slaves_active",))
    tlb_dynamic_lb = Setting("Bond.DynamicTransmitLoadBalancing", FLAG, "not in netplan")
    min_links = Setting("Bond.MinLinks", number(0, 2**31 - 1))
    primary = Key(ID, None, "`PrimarySlave=` for this member")

    mii_status = Ignored(
        "the kernel determines it",
        also="ad_actor_key ad_aggregator ad_num_ports ad_partner_key ad_partner_mac",
    )
    active_slave = Ignored("use primary")
    num_unsol_na = Ignored("use num_grat_arp")
    use_carrier = Ignored("it is always on")
    queue_id = Ignored("networkd has no such setting; run 'ip link set' in a unit")
    slaves = Ignored("list the members as the interfaces of the bond")


class BridgeParameters(Section):
    ageing_time = Setting("Bridge.AgeingTimeSec", _SECONDS, old=("aging_time", "ageing"))
    priority = Setting("Bridge.Priority", number(0, 65535), old=("bridgeprio",))
    forward_delay = Setting("Bridge.ForwardDelaySec", _SECONDS, old=("fd",))
    hello_time = Setting("Bridge.HelloTimeSec", _SECONDS, old=("hello",))
    max_age = Setting("Bridge.MaxAgeSec", _SECONDS, old=("maxage",))
    stp = Setting("Bridge.STP", _STP, "on by default; `kernel` leaves it unset", strict=True)
    vlan_aware = Setting("Bridge.VLANFiltering", FLAG, "not in netplan")
    path_cost = Key(mapping_of(ID, number(1, 65535)), (), "`Cost=` by member")
    port_priority = Key(mapping_of(ID, number(0, 63)), (), "`Priority=` by member")

    maxwait = Ignored("to wait, order your units after network-online.target", also="waitport")
    gcint = Ignored("the kernel has no such setting; use the ageing time")
