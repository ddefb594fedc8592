"""Ask an application whether it works: directly, and through the proxy."""

from __future__ import annotations

import http.client
import shlex
import socket
from pathlib import Path

from proa.machine.apps import ports
from proa.machine.apps.data import freezer, gate
from proa.machine.apps.store import App, Revision, Route
from proa.machine.apps.web import caddy, proxy
from proa.machine.system import disk
from proa.wire import grpc, redirects
from proa.wire.redirects import Reply, Request, Site

_SECONDS = 10

# It needs nothing of Proa, so it also works after a rollback to a release without applications.
_GUARD = r"""#!/bin/sh
# Written by `proa deploy`. A system update is undone if this stops working.
follows_redirects={follows}
find_domain() {{
    case $1 in
{domains}
    *) return 1 ;;
    esac
}}
fail() {{ printf '%s\n' "$url $1" && exit 1; }}
fetch() {{
    curl --silent --globoff --noproxy '*' --max-time {seconds} --connect-to ::127.0.0.1: \
        --output /dev/null --dump-header - --write-out '\n%{{http_code}} %{{redirect_url}}' "$@" |
        tr -d '\r'
}}
request() {{
    # Until the domain has a certificate, this header avoids the redirect to HTTPS.
    set -- --header "{header}: $scheme" --header "X-Forwarded-Proto: $scheme" "http://$domain$path"
    for file in $certificates; do
        # The proxy is on this machine, and its authority may be a private one.
        [ ! -e "$file" ] || set -- --insecure "https://$domain$path"
    done
    reply=$(fetch --header "Cookie: $(printf %s "$cookies" | sed -z 's/\n/; /g')" "$@")
    last=$(printf %s "$reply" | tail -n 1)
    status=${{last%% *}} next=${{last#* }}
    # A gRPC server speaks only HTTP/2. It answers an unknown method with 200.
    if [ "$status" = 502 ] && fetch --header 'Content-Type: application/grpc' \
        --header 'TE: trailers' --data '' "$@" | tail -n 1 | grep -q ^200; then status=200; fi
}}
# Let the next request follow the redirect. This fails if that leaves the application.
follow() {{
    case $status:$next in 30[12378]:http://* | 30[12378]:https://*) ;; *) return 1 ;; esac
    scheme=${{next%%://*}} next=${{next#*://}}
    host=${{next%%[/?#]*}}
    path=${{next#"$host"}}
    path=/${{path#/}} host=$(printf %s "${{host##*@}}" | tr '[:upper:]' '[:lower:]')
    case $scheme:$host in http:*:80 | https:*:443) host=${{host%:*}} ;; esac
    domain=${{host%:*}}
    if ! find_domain "$domain"; then
        printf '%s\n' "$domain" | grep -Eqx '{internal}' || return 1
        fail "{unreachable}"
    elif [ "$domain" != "$host" ]; then
        case " {ports} " in *" ${{host##*:}} "*) return 1 ;; esac
        fail "{unreachable}"
    fi
    [ -z "$certificates" ] || scheme=https
    cookies=$({{
        printf '%s\n' "$reply" | sed -n 's/^set-cookie: *\([^;]*\).*/\1/Ip'
        printf %s "$cookies"
    }} | LC_ALL=C sort --stable --unique -t= -k1,1)
}}
ask() {{
    domain=$1 scheme=$2 path=$3 url=$2://$1$3 lowest_error=$4 cookies=''
    find_domain "$domain"
    for _ in $(seq {limit}); do
        request
        if $follows_redirects && follow; then continue; fi
        [ "$status" -gt 0 ] || fail "does not answer"
        [ "$status" = 401 ] || [ "$status" -lt "$lowest_error" ] ||
            fail "answers with status $status"
        return 0
    done
    fail "{loop}"
}}
{requests}
"""


def target(revision: Revision, route: Route) -> tuple[str, int]:
    """Return the path to request, and the lowest status that is a failure.

    The owner's path is for the service that gets it on the first domain. Many lack ``/``.
    """
    check = revision.settings.check
    first = revision.route_for(revision.routes[0].domain, check) if check else None
    is_first_service = first and (route.service, route.port) == (first.service, first.port)
    if is_first_service and revision.route_for(route.domain, check) == route:
        return check, 400
    return f"{route.path}/", 400 if route.name in revision.successful else 500


def status(address: str, route: Route, path: str, seconds: float = _SECONDS) -> int | None:
    """Request a path from a container as the proxy would. Return None if it does not answer."""
    return _send(address, route, _first_request(route, path), seconds).status


def visit(address: str, revision: Revision, route: Route, path: str) -> tuple[int | None, str]:
    """Return the result of :func:`redirects.follow`, as far as a route's own service answers."""

    def send(request: Request) -> Reply | None:
        found = revision.route_for(request.domain, request.target)
        is_own = found is not None and (found.service, found.port) == (route.service, route.port)
        return _send(address, route, request) if is_own else None

    return redirects.follow(_first_request(route, path), _site(revision), send)


def _first_request(route: Route, path: str) -> Request:
    return Request("https" if route.has_tls else "http", route.domain, path)


def _site(revision: Revision) -> Site:
    return Site.of((route.url for route in revision.routes), ports.describe(revision, None))


def _send(address: str, route: Route, request: Request, seconds: float = _SECONDS) -> Reply:
    headers = {
        "Host": request.domain,
        "User-Agent": "Proa",
        "X-Forwarded-For": "127.0.0.1",
        "X-Real-Ip": "127.0.0.1",
        "X-Forwarded-Host": request.domain,
        "X-Forwarded-Proto": request.scheme,
    }
    if request.cookie:
        headers["Cookie"] = request.cookie
    connection = http.client.HTTPConnection(address, route.port, timeout=seconds)
    try:
        connection.sock = socket.socket()
        _connect(connection.sock, address, route.port, seconds)
        connection.request("GET", request.target, headers=headers)
        response = connection.getresponse()
        if response.length:  # otherwise, the service would log a reset connection
            response.read(1 << 20)
        cookies = response.headers.get_all("Set-Cookie", ())
        return Reply(response.status, response.headers.get("Location", ""), cookies)
    except (http.client.HTTPException, ConnectionResetError):
        return Reply(grpc_status(address, route, seconds))
    except OSError:
        return Reply(None)
    finally:
        connection.close()


def grpc_status(address: str, route: Route, seconds: float) -> int | None:
    """Return the result of :func:`grpc.status`, or None if nothing answers."""
    try:
        with socket.socket() as connection:
            _connect(connection, address, route.port, seconds)
            return grpc.status(connection, route.domain, "http")
    except OSError:
        return None


def _connect(connection: socket.socket, address: str, port: int, seconds: float) -> None:
    connection.settimeout(seconds)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, gate.OWN_MARK)
    connection.connect((address, port))


def ask_guard(app: App) -> str:
    """Send the requests through the proxy. Return what fails, or ""."""
    result = app.system.run([str(_guard(app))], 300)
    if result.code and freezer.wait(app.system):  # a long snapshot is no outage
        result = app.system.run([str(_guard(app))], 300)
    return result.output.strip() if result.code else ""


def _guard(app: App) -> Path:
    return app.system.path(f"/etc/proa/health.d/app-{app.name}")


def write_guard(app: App, revision: Revision | None) -> None:
    """Let each verdict of the machine include a request to each domain of this revision."""
    file = _guard(app)
    if revision is None or not revision.routes:
        app.system.files.remove(file)
        return
    written = disk.read(file)
    # A system update is judged by the record of the earlier guard, so it must not get stricter.
    was_lenient = written is not None and b"follows_redirects=true" not in written
    follows = not (was_lenient and app.system.has_job("proa-health.service"))
    script = _script(app, revision, follows_redirects=follows)
    if written != script.encode():
        file.parent.mkdir(parents=True, exist_ok=True)
        app.system.files.replace(file, script, 0o755)


def _script(app: App, revision: Revision, *, follows_redirects: bool) -> str:
    site = _site(revision)
    patterns = dict.fromkeys(site.plain, "") | {
        domain: proxy.certificates(app, domain) for domain in site.secure
    }
    lines = []
    for route in revision.routes:
        path, lowest_error = target(revision, route)
        scheme = _first_request(route, path).scheme
        lines.append(shlex.join(["ask", route.domain, scheme, path, str(lowest_error)]))
    return _GUARD.format(
        follows="true" if follows_redirects else "false",
        domains="\n".join(
            f"    {domain}) certificates={shlex.quote(pattern)} ;;"
            for domain, pattern in patterns.items()
        ),
        ports=" ".join(site.ports),
        header=caddy.CHECK_HEADER,
        seconds=_SECONDS,
        limit=redirects.LIMIT,
        internal=redirects.INTERNAL_HOST,
        unreachable=redirects.UNREACHABLE.format("$host"),
        loop=redirects.LOOP,
        requests="\n".join(lines),
    )
