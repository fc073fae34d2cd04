"""Runs a service outside the mesh, and sends requests to it through the whole mesh."""

from __future__ import annotations

import http.client
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

from conformance.stack.machines import Machine
from tests.support.waiting import wait_for

ANSWER = "api billing"
PAUSE_S = 0.1
REQUESTS_AFTER = 20
"""Extra requests to send at the end. A failover can be over within a few requests, and its damage may show later."""


class _Billing(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 7\r\n\r\nbilling")


@contextmanager
def billing(machine: Machine) -> Iterator[None]:
    """Run the `billing` service, which responds with its name."""
    with machine.inside():
        server = ThreadingTCPServer((machine.address, 9000), _Billing)
    with server:
        threading.Thread(target=server.serve_forever, args=(0.1,)).start()
        try:
            yield
        finally:
            server.shutdown()


def ask(machine: Machine) -> str:
    """Send a request to the ingress gateway. Return the body on success, and otherwise the status or error."""
    connection = http.client.HTTPConnection(machine.address, 8080, timeout=20)
    try:
        with machine.inside():
            connection.connect()
        connection.request("GET", "/", headers={"Host": "web.ingress.consul"})
        reply = connection.getresponse()
        return reply.read().decode() if reply.status == 200 else str(reply.status)
    except (OSError, http.client.HTTPException) as error:
        return type(error).__name__
    finally:
        connection.close()


@contextmanager
def traffic(machine: Machine) -> Iterator[Counter[str]]:
    """Send a request every 0.1 s and count the responses. Each opens new TLS connections to `api` and `billing`."""
    answers: Counter[str] = Counter()
    stop_event = threading.Event()

    def run() -> None:
        while not stop_event.wait(PAUSE_S):
            answers[ask(machine)] += 1

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield answers
        target_count = answers.total() + REQUESTS_AFTER
        wait_for(lambda: answers.total() >= target_count, "the traffic continues", detail=lambda: answers)
    finally:
        stop_event.set()
        thread.join()
