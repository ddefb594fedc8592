"""Read one task from standard input, perform it, and print its result."""

from __future__ import annotations

import contextlib
import os
import sys
from dataclasses import asdict
from typing import IO

from proa.machine.system.machine import System, system_from_environment
from proa.machine.tasks import (
    apps,
    cloud_config,
    cluster,
    enrolment,
    first_machine,
    network,
    settings,
    state,
    webhooks,
)
from proa.machine.tasks.upload import Upload
from proa.wire import tasks
from proa.wire.errors import UserError


def main() -> int:
    """Serve the workstation, unless its argument asks for a later version of the tasks."""
    if int(sys.argv[1]) > tasks.VERSION:
        return tasks.TOO_OLD
    os.umask(0o022)
    system = system_from_environment()
    try:
        serve(system, sys.stdin.buffer)
    except UserError as error:
        _send(tasks.error_event(error))
    except OSError as error:
        _send(tasks.error_event(UserError(str(error))))
    return 0


def serve(system: System, stream: IO[bytes]) -> None:
    """Perform the task in a stream."""
    task, size = tasks.load(stream.readline())
    match task:
        case tasks.ReserveApp():
            with apps.reserved(system, task, _progress):
                _send({"result": ""})
                apps.wait_for_release(stream)
        case tasks.HoldRequests():
            delays = apps.hold_requests(system, task, stream, lambda: _send({"result": ""}))
            _send({"result": asdict(delays)})
        case tasks.DownloadRelease() | tasks.DownloadRoots():
            command = first_machine.tar_command(system, task)
            _send({"result": ""})
            os.execvp(command[0], command)  # noqa: S606
        case _:
            _send({"result": perform(system, task, Upload(stream, size, _progress)) or ""})


def perform(system: System, task: tasks.Task, upload: Upload) -> object:
    """Perform a task that ends with its result, and return that."""
    match task:
        case tasks.GetState():
            return asdict(state.read(system, task))
        case tasks.Configure():
            settings.configure(system, task)
        case tasks.CountChange():
            settings.count_change(system, task)
        case tasks.SetWatch():
            webhooks.set_watch(system, task)
        case tasks.TryCloudConfig():
            return cloud_config.try_document(system, task, upload)
        case tasks.EndTrial():
            cloud_config.end_trial(system, task)
        case tasks.CheckForUpdates():
            return enrolment.check(system, task)
        case tasks.FinishEnrolment():
            enrolment.finish(system)
        case tasks.CreateKey():
            return network.create_key(system)
        case tasks.MergeMap():
            return network.merge(system, task)
        case tasks.CheckPeers():
            return network.check_peers(system, task)
        case tasks.JoinCluster():
            return cluster.join(system, task)
        case tasks.LeaveCluster():
            return cluster.leave(system)
        case tasks.RemoveFromCluster():
            cluster.remove(system, task)
        case tasks.ResizeCluster():
            cluster.resize(system, task)
        case tasks.RecordSource():
            apps.record_source(system, task)
        case tasks.ReplaceDirectory():
            first_machine.replace_directory(system, task, upload)
        case tasks.ReplaceCopy():
            first_machine.replace_copy(system, task, upload)
        case tasks.RemoveCopy():
            first_machine.remove_copy(system, task)
        case tasks.SetCertificate():
            first_machine.set_certificate(system, task)
        case tasks.StartServer():
            first_machine.start_server(system)
        case tasks.StartAutopilot():
            first_machine.start_autopilot(system, task)
        case tasks.TryWebhook():
            return webhooks.send(system, task)
        case tasks.CreateLogin():
            return first_machine.create_login(system, task)
        case _:
            raise UserError(f"the machine cannot perform {type(task).__name__}")
    return None


def _progress(text: str) -> None:
    _send({"progress": text})


def _send(event: dict[str, object]) -> None:
    data = tasks.encode(event)
    with contextlib.suppress(OSError):  # the connection is lost, and the task goes on
        while data:
            data = data[os.write(1, data) :]
