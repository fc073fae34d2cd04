"""Clients that write keys and register services during the faults, and record what was acknowledged.

Every key is written once. A transaction's response includes the write's Raft index, which must be unique. Two writes
with the same index were accepted by two different leaders.
"""

from __future__ import annotations

import base64
import http.client
import json
import random
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

HTTP_PORT = 8500
ATTEMPT_S = 2.0
"""How long a client waits for a response before trying another agent."""
PAUSE_S = 0.05


def ask(
    host: str,
    method: str,
    path: str,
    body: Any = None,
    *,
    timeout_s: float = 10.0,
    port: int = HTTP_PORT,
    headers: Mapping[str, str] | None = None,
) -> tuple[int, Any]:
    """Send a request and return the status and the JSON or text body. Raises OSError if there is no response."""
    connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request(method, path, body=None if body is None else json.dumps(body), headers=headers or {})
        answer = connection.getresponse()
        text = answer.read()
    except http.client.HTTPException as error:
        raise OSError(f"{type(error).__name__}: {error}") from None
    finally:
        connection.close()
    try:
        return answer.status, json.loads(text)
    except ValueError:
        return answer.status, text.decode(errors="replace")


class Load:
    """The client workload. `agents` maps node names to HTTP hosts, and services are registered on `clients`."""

    def __init__(self, agents: Mapping[str, str], clients: Sequence[str], seed: int, *, writers: int = 3) -> None:
        self._agents, self._clients = dict(agents), list(clients)
        self._lock = threading.Lock()
        self._stop_event = threading.Event()
        self.writes: dict[str, int] = {}
        """Maps each acknowledged key to its index. A key's value is the same as its name."""
        self._by_index: dict[int, str] = {}
        self.doubles: list[str] = []
        self.last_ack = (0.0, 0.0)
        """The send and response times of the most recently acknowledged request."""
        self.services: dict[str, dict[str, bool | None]] = {name: {} for name in self._clients}
        """Whether each service is registered, per client agent. None means that the request got no response."""
        self._threads = [
            threading.Thread(target=self._write, args=(number, random.Random(f"{seed}/{number}")), daemon=True)
            for number in range(writers)
        ]
        self._threads.append(threading.Thread(target=self._register, args=(random.Random(f"{seed}/s"),), daemon=True))

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop all clients and wait for them to finish."""
        self._stop_event.set()
        for thread in self._threads:
            thread.join()

    def forget(self, name: str) -> None:
        """Forget the services of an agent that has lost its data."""
        with self._lock:
            self.services[name] = {}

    def _write(self, writer: int, chance: random.Random) -> None:
        names, count = list(self._agents), 0
        while not self._stop_event.wait(PAUSE_S):
            count += 1
            key = f"chaos/{writer}/{count}"
            value = base64.b64encode(key.encode()).decode()
            sent_at = time.monotonic()
            try:
                status, answer = ask(
                    self._agents[chance.choice(names)], "PUT", "/v1/txn",
                    [{"KV": {"Verb": "set", "Key": key, "Value": value}}], timeout_s=ATTEMPT_S,
                )  # fmt: skip
            except OSError:
                continue
            if status == 200 and isinstance(answer, dict):
                self._record_ack(key, answer["Results"][0]["KV"]["ModifyIndex"], sent_at)

    def _record_ack(self, key: str, index: int, sent_at: float) -> None:
        with self._lock:
            if index in self._by_index:
                self.doubles.append(f"{key} and {self._by_index[index]} both have index {index}")
            self._by_index[index] = key
            self.writes[key] = index
            if sent_at > self.last_ack[0]:
                self.last_ack = (sent_at, time.monotonic())

    def _register(self, chance: random.Random) -> None:
        while not self._stop_event.wait(10 * PAUSE_S):
            name = chance.choice(self._clients)
            service = f"web-{chance.randrange(20)}"
            is_registered = self.services[name].get(service)
            path = f"/v1/agent/service/{f'deregister/{service}' if is_registered else 'register'}"
            body = None if is_registered else {"Name": "web", "ID": service, "Port": 80}
            states = self.services[name]
            try:
                status, _ = ask(self._agents[name], "PUT", path, body, timeout_s=ATTEMPT_S)
            except OSError:
                states[service] = None
                continue
            if status == 200:
                states[service] = not is_registered
            elif status >= 500:  # for example, the agent saved the change and shut down before it could respond
                states[service] = None
