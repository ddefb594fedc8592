"""Send GET and POST requests to the proxy of this machine, and never repeat one.

    python3 client.py DOMAIN

When its standard input ends, it prints the answers to GET requests, the failures, and the seconds
of the slowest request.
"""

import http.client
import json
import ssl
import sys
import threading
import time

DOMAIN = sys.argv[1]
result = {"answers": [], "requests": 0, "failures": [], "slowest": 0}
stop = threading.Event()


def send(method):
    body = b"order" * 1000 if method == "POST" else None
    context = ssl._create_unverified_context()  # noqa: S323
    connection = http.client.HTTPSConnection(DOMAIN, timeout=300, context=context)
    while not stop.wait(0.05):
        started = time.monotonic()
        try:
            connection.request(method, "/", body)
            response = connection.getresponse()
            answer = response.read()
            if response.status != 200 or (body and answer != body):
                result["failures"].append(f"{method}: {response.status}")
            elif not body and answer.decode() not in result["answers"]:
                result["answers"].append(answer.decode())
        except (OSError, http.client.HTTPException) as error:
            result["failures"].append(f"{method}: {error!r}")
            connection.close()
        result["requests"] += 1
        result["slowest"] = max(result["slowest"], time.monotonic() - started)


threads = [threading.Thread(target=send, args=[method]) for method in ("GET", "POST") * 2]
for thread in threads:
    thread.start()
while result["requests"] < len(threads):
    time.sleep(0.05)
print("started", flush=True)
sys.stdin.read()
stop.set()
for thread in threads:
    thread.join()
print(json.dumps(result))
