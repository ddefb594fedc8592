"""Where an offer may send a machine."""

import pytest

from proa.machine.system.errors import MachineError
from proa.machine.update import server
from proa.wire import omaha


def test_only_the_owner_can_make_a_machine_read_local_files():
    check = omaha.UpdateCheck("ok", ("file:///mnt/targets/1.1.0/",), "1.1.0")
    answer = omaha.AppResponse(omaha.DEFAULT_APP_ID, update_check=check)
    assert server._offer("file:///mnt", answer).bases == ("file:///mnt/",)
    with pytest.raises(MachineError, match="not a Proa repository"):
        server._offer("https://updates.example.org/v1/update", answer)
