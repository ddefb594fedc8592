"""Recognize installers by their URL. Most add a repository and install packages from it."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.absent.lists import INSTEAD

_NEEDS_PACKAGES = (
    r"tailscale\.com/install\.sh|install\.zerotier\.com|netbird\.io/install\.sh"
    r"|(deb|rpm)\.nodesource\.com/setup|/script\.(deb|rpm)\.sh|/setup\.(deb|rpm)\.sh"
    r"|netdata\.(cloud|io)/kickstart|/install_script(_agent\d)?\.sh|newrelic-cli/scripts/install"
    r"|digitalocean\.com/(do-agent/)?install\.sh|-agent-repo\.sh"
    r"|aka\.ms/InstallAzureCLI|/wazuh-install\.sh|/bootstrap-salt\.sh|bootstrap\.saltproject\.io"
    r"|omnitruck\.(chef\.io|cinc\.sh)|install\.crowdsec\.net|rclone\.org/install\.sh"
    r"|ollama\.(com|ai)/install\.sh|/coolify/install\.sh|dokku\.com/.*bootstrap\.sh"
    r"|install\.pi-hole\.net|install\.pivpn\.io|get\.casaos\.io|/get-pip\.py"
    r"|/(openvpn|wireguard)-install\.sh|/fluent-bit/\w+/install\.sh"
)
_DOCKER = r"(get|test)\.docker\.(com|io)|releases\.rancher\.com/install-docker"
# These only copy programs to /usr/local, /opt or a home directory.
_HARMLESS = (
    r"get\.(k3s\.io|rke2\.io|k0s\.sh|k3sup\.dev|arkade\.dev|helm\.sh|pulumi\.com|chezmoi\.io)"
    r"|/get-helm|/k3s-io/|/k3d-io/|/kustomize/|/nvm-sh/|astral\.sh/|rustup\.rs|starship\.rs"
    r"|(fluxcd\.io|linkerd\.io|talos\.dev|fly\.io|just\.systems|get\.acme\.sh)"
)
_NAMED_LIKE_ONE = r"(?i)^https?://get\.|install"
_NO_PROGRAM = (".gpg", ".asc", ".key", ".list", ".sources", ".repo", ".deb", ".rpm")


def advice_for(url: str) -> str | None:
    """Return what to do instead, if this is an installer that cannot work."""
    if re.search(_DOCKER, url):
        return "docker is installed already; remove this command"
    if re.search(_NEEDS_PACKAGES, url):
        return f"it needs a package manager or writes to /usr; {INSTEAD}"
    return None


def is_doubtful(url: str) -> bool:
    """Return whether a script seems to be an installer of which nothing is known."""
    is_known = advice_for(url) or re.search(_HARMLESS, url)
    return not is_known and bool(re.search(_NAMED_LIKE_ONE, url.partition("?")[0]))


def may_bring_programs(url: str) -> bool:
    """Return whether a download could contain programs that run on Proa."""
    return not advice_for(url) and not url.endswith(_NO_PROGRAM)


def site(url: str) -> str:
    """Return the server in a URL. The rest may be secret."""
    authority = re.split("[/?#]", url.rpartition("://")[2], maxsplit=1)[0]
    return "".join(filter(str.isprintable, authority.rpartition("@")[2]))[:100]
