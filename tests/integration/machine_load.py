"""The application on each machine of the tests under systemd, which run this file as a service.

It listens for the check of the service `web`, looks it up, reads and watches services, and writes keys, all at the
machine's own agent. It never retries. Each result is a line of JSON. It needs only the standard library.
"""

import http.client
import itertools
import json
import socket
import sys
import threading
import time
import urllib.error
import urllib.request

PAUSE_S = 0.2
DNS_TIMEOUT_S = 5.0
"""That of the C library's resolver."""
WRITE_TIMEOUT_S = 15.0
QUESTION = bytes.fromhex("000101000001000000000001") + b"\x03web\x07service\x06consul\x00\x00\x01\x00\x01"
EDNS = bytes.fromhex("00002904d0000000000000")
"""Without it, a response has at most three addresses."""
A_RECORD = bytes.fromhex("00010001000000000004")
"""Type, class, TTL and length, which precede each address in a response."""


def look_up():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns:
        dns.settimeout(DNS_TIMEOUT_S)
        dns.connect(("127.0.0.1", 8600))
        dns.send(QUESTION + EDNS)
        records = dns.recv(1232)[len(QUESTION) :].split(A_RECORD)[1:]
    return sorted(socket.inet_ntoa(record[:4]) for record in records)


def write(key, token):
    request = urllib.request.Request(
        f"http://127.0.0.1:8500/v1/kv/{key}", b"1", {"X-Consul-Token": token}, method="PUT"
    )
    with urllib.request.urlopen(request, timeout=WRITE_TIMEOUT_S) as response:
        if not json.load(response):
            raise OSError("the write was refused")
    return key


class HealthReader:
    """Reads the addresses of a service's passing instances, on a connection that stays open."""

    def __init__(self, service, token, *, waits):
        self._path = f"/v1/health/service/{service}?passing"
        self._headers = {"X-Consul-Token": token}
        self._waits = waits
        self._index = 0
        self._connection = http.client.HTTPConnection("127.0.0.1", 8500)

    def __call__(self):
        try:
            self._connection.request("GET", f"{self._path}&index={self._index}", headers=self._headers)
            response = self._connection.getresponse()
            body = response.read()
        except OSError:
            self._connection.close()
            raise
        if response.status != 200:
            raise OSError(f"{response.status} {body}")
        if self._waits:
            self._index = response.headers["X-Consul-Index"]
        return sorted(row["Node"]["Address"] for row in json.loads(body))


def repeat(kind, action):
    while True:
        line = {"kind": kind, "began": time.time(), "result": None, "error": ""}
        try:
            line["result"] = action()
        except urllib.error.HTTPError as error:
            line["error"] = f"{error.code} {error.read()}"
        except OSError as error:
            line["error"] = repr(error)
        sys.stdout.write(json.dumps({**line, "ended": time.time()}) + "\n")
        sys.stdout.flush()
        if line["error"] or not kind.startswith("watch"):
            time.sleep(PAUSE_S)


def main(token):
    keys = (f"load/{time.time_ns()}-{number}" for number in itertools.count())
    threading.Thread(target=repeat, args=("lookup", look_up)).start()
    threading.Thread(target=repeat, args=("write", lambda: write(next(keys), token))).start()
    threading.Thread(target=repeat, args=("read", HealthReader("web", token, waits=False))).start()
    for service in ("web", "db"):
        threading.Thread(target=repeat, args=(f"watch {service}", HealthReader(service, token, waits=True))).start()
    with socket.create_server(("127.0.0.1", 8080)) as server:
        while True:
            server.accept()[0].close()


if __name__ == "__main__":
    main(sys.argv[1])
