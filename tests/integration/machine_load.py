"""The application on each machine of test_machine_changes.py, which runs this file as a service.

It listens for the check of the service `web`, looks that service up, and writes keys, all at the machine's own agent.
Each result is a line of JSON. It needs only the standard library.
"""

import itertools
import json
import socket
import sys
import threading
import time
import urllib.request

PAUSE_S = 0.2
DNS_TIMEOUT_S = 5.0
"""That of the C library's resolver."""
WRITE_TIMEOUT_S = 15.0
QUESTION = bytes.fromhex("000101000001000000000000") + b"\x03web\x07service\x06consul\x00\x00\x01\x00\x01"
A_RECORD = bytes.fromhex("00010001000000000004")
"""Type, class, TTL and length, which precede each address in a response."""


def look_up():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns:
        dns.settimeout(DNS_TIMEOUT_S)
        dns.connect(("127.0.0.1", 8600))
        dns.send(QUESTION)
        records = dns.recv(512)[len(QUESTION) :].split(A_RECORD)[1:]
    return sorted(socket.inet_ntoa(record[:4]) for record in records)


def write(key, token):
    request = urllib.request.Request(
        f"http://127.0.0.1:8500/v1/kv/{key}", b"1", {"X-Consul-Token": token}, method="PUT"
    )
    with urllib.request.urlopen(request, timeout=WRITE_TIMEOUT_S) as response:
        if not json.load(response):
            raise OSError("the write was refused")
    return key


def repeat(kind, action):
    while True:
        line = {"kind": kind, "began": time.time(), "result": None, "error": ""}
        try:
            line["result"] = action()
        except OSError as error:
            line["error"] = repr(error)
        sys.stdout.write(json.dumps({**line, "ended": time.time()}) + "\n")
        sys.stdout.flush()
        time.sleep(PAUSE_S)


def main(token):
    keys = (f"load/{time.time_ns()}-{number}" for number in itertools.count())
    threading.Thread(target=repeat, args=("lookup", look_up)).start()
    threading.Thread(target=repeat, args=("write", lambda: write(next(keys), token))).start()
    with socket.create_server(("127.0.0.1", 8080)) as server:
        while True:
            server.accept()[0].close()


if __name__ == "__main__":
    main(sys.argv[1])
