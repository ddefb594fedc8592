"""Docker's socket, for a machine of plain files."""

import json
from urllib.parse import unquote


def api(describe):
    """Return a ``System.request`` that answers with ``describe(path)``. None is "not found"."""

    def request(_socket, target, _body, _seconds):
        description = describe(unquote(target.partition("?")[0]).removeprefix("/"))
        return 404 if description is None else 200, json.dumps(description).encode()

    return request


def paths_of(containers):
    """Return the descriptions of containers, and their list, by path."""
    listed = [{"Id": container["Id"], "Names": [container["Name"]]} for container in containers]
    described = {f"containers/{container['Id']}/json": container for container in containers}
    return {"containers/json": listed, **described}
