"""The service on each machine of the random-fault test: it writes to etcd, and keeps a log."""

import base64
import contextlib
import http.client
import json
import platform
import signal
import sys
import time
import uuid
from pathlib import Path


def log(kind, detail=""):
    with Path("/srv/witness/log").open("a") as file:
        file.write(f"{time.time()} {kind} {detail}\n")


def etcd(action, **keys):
    body = {name: base64.b64encode(key.encode()).decode() for name, key in keys.items()}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 2379, timeout=3)) as server:
        server.request("POST", f"/v3/kv/{action}", json.dumps({**body, "keys_only": True}))
        answer = server.getresponse()
        if answer.status != 200:
            raise OSError(answer.status)
        return [base64.b64decode(one["key"]).decode() for one in json.load(answer).get("kvs", ())]


def stop(*_):
    log("stop")
    sys.exit()


def main():
    signal.signal(signal.SIGTERM, stop)
    log("start", platform.freedesktop_os_release()["IMAGE_VERSION"])
    seen = set()
    while True:
        with contextlib.suppress(OSError, http.client.HTTPException):
            key = f"/witness/{uuid.uuid4()}"
            etcd("put", key=key)
            log("written", key)
            for key in etcd("range", key="/proa/", range_end="/proa0"):
                if "/failed/" in key and key not in seen:
                    seen.add(key)
                    log("failed", key.rpartition("/")[2])
        time.sleep(1)


if __name__ == "__main__":
    main()
