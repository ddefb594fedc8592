"""Each kind of error has one exit status and one HTTP status, from the server to the command."""

import httpx
import pytest

from proa.cli.common import exits
from proa.client.http import Client
from proa.server.web import api
from proa.wire.errors import ErrorKind, UserError

ON_SERVERS = [kind for kind in ErrorKind if kind is not ErrorKind.MISSING_PACKAGE]


def raised_by(answer):
    with pytest.raises(UserError) as caught:
        Client("http://127.0.0.1:1", "0" * 8 + "." + "a" * 32).check(answer)
    return caught.value


def test_no_kind_is_an_alias_of_another():
    assert len(ErrorKind) == len(ErrorKind.__members__)


@pytest.mark.parametrize("kind", ON_SERVERS)
def test_a_client_gets_the_kind_of_the_servers_error(kind):
    response = api.error_response(UserError("it broke", hint="Fix it.", kind=kind))
    assert response.status_code == kind.http_status
    error = raised_by(httpx.Response(response.status_code, content=response.body))
    assert (error.message, error.hint, error.kind) == ("it broke", "Fix it.", kind)


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (409, 3, ErrorKind.KEYS),
        (409, 4, ErrorKind.INVALID_RELEASE),
        (503, 8, ErrorKind.REPOSITORY),
        (503, 9, ErrorKind.DATABASE),
        (409, 99, ErrorKind.FAILED),
    ],
)
def test_the_errors_of_earlier_servers_get_a_kind_by_their_status(status, code, kind):
    answer = httpx.Response(status, json={"message": "it broke", "hint": None, "code": code})
    assert raised_by(answer).kind is kind


def test_the_help_lists_results_and_errors_by_their_status():
    table = exits.table({**exits.usual(ErrorKind.TRACKER), 4: "the fleet has a problem"})
    assert table.splitlines() == [
        "exit status:",
        "   0  success",
        "   2  invalid arguments",
        "   4  the fleet has a problem",
        "  17  the security tracker cannot be read",
    ]
