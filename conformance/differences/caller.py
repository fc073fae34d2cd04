"""Sends requests to one agent, filling in placeholders and removing run-specific values from the responses."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from conformance.differences import envoy, tokens
from conformance.differences.messages import (
    ABSENT,
    JUST_BEFORE,
    OVERRIDE,
    RELOAD,
    RESTART,
    ROOT,
    SNAPSHOT,
    SYNCED,
    Json,
    Reply,
    Request,
    with_option,
)
from conformance.differences.xds_stream import Stream
from conformance.dns.replies import packet
from pyconsul_agent.wire import dns

UNORDERED_PATHS = re.compile(r"session/|/query|/acl/|catalog/services|internal/ui/|health/(service|connect|ingress)/")
"""Paths whose results Consul orders by random ID, Go map iteration or stream event order."""
PLACEHOLDER = re.compile(r"<\w+>")
GENERATED_ID = re.compile(r"\b(?!0000)[0-9a-f]{8}-[0-9a-f-]{27}")
COUNTER = re.compile(r'("Index":|"LastContact":|modify index )\d+( != \d+)?')
ROW_INDEX = re.compile(r'(?<=(?:Create|Modify)Index":)[1-9]\d*')
NODE_VERSION = re.compile(r'(?<="consul-version":")[^"]+')
EXPOSED_PORT = re.compile(r'("ExposedPort":|<self>:)3\d{4}\b')
"""Matches exposed ports. Consul does not release all of them, so the next port depends on earlier sequences."""
TIME_OR_HASH = re.compile(r'"2\d{3}-\d\d-\d\dT[^"]+"|(?<="Hash":)("[^"]+"|[1-9]\d*)')


class Line(Protocol):
    """A connection to a real or simulated agent. Its methods raise OSError if there is no response."""

    address: str

    def http(self, method: str, path: str, data: bytes = b"", token: str = "") -> Reply:
        """Send an HTTP request and return the response, with its body as bytes."""

    def datagram(self, question: bytes) -> bytes:
        """Send a DNS query and return the reply."""

    def converse(self, stream: Stream) -> None:
        """Run an xDS stream on the agent's gRPC port until the stream is complete or goes quiet."""

    def define(self, text: str) -> None:
        """Replace the JSON file that defines the agent's services and checks."""

    def restart(self) -> None:
        """Kill the agent, start it again, and wait until it responds."""

    def wait_for(self, look: Callable[[], Any], what: str) -> None:
        """Return once `look` is true."""


def in_order(value: Any) -> Any:
    """Return the value with every list sorted."""
    if isinstance(value, dict):
        return {key: in_order(value[key]) for key in sorted(value)}
    return sorted(map(in_order, value), key=json.dumps) if isinstance(value, list) else value


class Caller:
    """Sends requests to one agent and normalizes the responses.

    Generated IDs are identified by the request that created them, and Raft indexes by the step that wrote them. With
    `exact`, which is for servers in the same cluster, reads are stale, and indexes, times and hashes are left
    unchanged.
    """

    def __init__(self, line: Line, *, exact: bool = False, server: str = "") -> None:
        """Create a caller. For a client agent, `server` is the address of its server."""
        self.line, self.exact, self._server = line, exact, server or line.address
        self.forget()

    def forget(self) -> None:
        """Reset the state for a new sequence."""
        self.ids: dict[str, str] = {}
        self._archives: dict[str, bytes] = {}
        self._step_by_index: dict[str, int] = {}
        self._latest: dict[str, tuple[bytes, Any]] = {}
        self._step = 0

    def write(self, request: Request, *, again: bool = False) -> Reply:
        """Execute one step or, with `again`, retry a step that was rejected."""
        self._step += not again
        if request.path == SNAPSHOT:
            return self._snapshot(request)
        names = {**self.ids, "<self>": self.line.address}
        path, text = (
            PLACEHOLDER.sub(lambda m: names.get(m[0], ABSENT), template) for template in self._with_indexes(request)
        )
        if request.method in (RELOAD, RESTART) and text:
            self.line.define(text)
        if request.method == RESTART:
            return self._restart()
        if request.method == OVERRIDE:
            return self._override(path, request.body)
        method = "PUT" if request.method == RELOAD else request.method
        reply = self.line.http(method, path, text.encode(), request.token)
        if request.makes and reply.status == 200:
            self.ids[request.makes] = json.loads(reply.body)["ID"]
        body = self._normalize_body(reply.body)
        return replace(reply, body=in_order(body) if "/acl/" in path else body)

    def read(self, request: Request) -> Reply:
        """Perform a read of any kind and return the normalized response."""
        if request.method == "ENVOY":
            return self._resources(request.path)
        if request.method == SYNCED:
            reply = self.line.http("GET", f"/v1/{request.path}")
            text = NODE_VERSION.sub("<version>", ROW_INDEX.sub("0", reply.body.decode()))
            return Reply(reply.status, self._normalize_body(text.encode()))
        if request.method != "GET":
            return self._resolve(request.path, request.method)
        path = PLACEHOLDER.sub(lambda m: self.ids.get(m[0], ABSENT), request.path)
        reply = self.line.http("GET", with_option(path, "stale") if self.exact else path, b"", request.token)
        return self.normalized(reply, request)

    def normalized(self, reply: Reply, read: Request) -> Reply:
        """Normalize an HTTP response. The latest result is cached, as most do not change between steps."""
        key = read.path + read.token
        if key not in self._latest or self._latest[key][0] != reply.body:
            body = self._normalize_body(reply.body)
            self._latest[key] = reply.body, in_order(body) if UNORDERED_PATHS.search(read.path) else body
        return Reply(reply.status, self._latest[key][1], reply.index)

    def _normalize_body(self, data: bytes) -> Any:
        names = {value: name for name, value in self.ids.items()}
        text = GENERATED_ID.sub(lambda m: names.get(m[0], "<id>"), data.decode(errors="replace"))
        text = COUNTER.sub(r"\g<1>0", text)
        if not self.exact:
            text = ROW_INDEX.sub(lambda m: f'"<step {self._step_by_index.setdefault(m[0], self._step)}>"', text)
            text = TIME_OR_HASH.sub('"<varies>"', text.replace(self.line.address, "<self>"))
            text = EXPOSED_PORT.sub(r"\g<1>30000", text.replace(self._server, "<server>"))
        try:
            return json.loads(text)
        except ValueError:
            return text

    def _with_indexes(self, request: Request) -> tuple[str, str]:
        """Return the request's path and body, with each `<current>` replaced by the current index."""
        path, body = request.path, request.body
        if "<current>" in path:
            row = f"/{body.get('Kind')}/{body.get('Name')}" if isinstance(body, dict) else ""
            path = path.replace("<current>", self._current("GET", path.partition("?")[0] + row))
        text = "" if body is None else json.dumps(body)
        for operation in body if path == "/v1/txn" else ():
            if "<current>" in (part := json.dumps(operation)):
                get = re.sub(r'"Verb": "[^"]*"', '"Verb": "get"', part).replace('"<current>"', "0")
                text = text.replace('"<current>"', self._current("PUT", path, f"[{get}]"), 1)
        return path, text

    def _current(self, method: str, path: str, body: str = "") -> str:
        indexes = re.findall(rb'"ModifyIndex":(\d+)', self.line.http(method, path, body.encode()).body)
        return indexes[-1].decode() if indexes else "0"

    def _restart(self) -> Reply:
        """Restart the agent, and wait for its first full sync, which removes a service that it does not know."""
        self._register_in_catalog({"Service": "unknown"})
        self.line.restart()
        self.line.wait_for(lambda: self.line.http("GET", "/v1/catalog/service/unknown").body == b"[]", "a full sync")
        return Reply(200, "")

    def _override(self, service_id: str, tags: list[str]) -> Reply:
        services = json.loads(self.line.http("GET", f"/v1/catalog/node/{self._node_name()}").body)["Services"]
        if services.get(service_id, {}).get("EnableTagOverride"):
            self._register_in_catalog(services[service_id] | {"Tags": tags})
        return Reply(200, "")

    def _register_in_catalog(self, service: Json) -> None:
        body = {"Node": self._node_name(), "SkipNodeUpdate": True, "Service": service}
        reply = self.line.http("PUT", "/v1/catalog/register", json.dumps(body).encode())
        if reply.status != 200:
            raise OSError(f"{self.line.address} refuses {body}: {reply.body}")

    def _node_name(self) -> str:
        return json.loads(self.line.http("GET", "/v1/agent/self").body)["Config"]["NodeName"]

    def _snapshot(self, request: Request) -> Reply:
        if request.method == "GET" or request.body == JUST_BEFORE:
            response = self.line.http("GET", SNAPSHOT)
            self._archives[request.makes or JUST_BEFORE] = response.body
            if request.method == "GET":
                return Reply(response.status, "")
        if request.body not in self._archives:  # shrinking has dropped the step that saved it
            return Reply(0, "")
        reply = self.line.http("PUT", SNAPSHOT, self._archives[request.body])
        return replace(reply, body=self._normalize_body(reply.body))

    def _resolve(self, name: str, kind: str) -> Reply:
        """Return a DNS query's response code and answers: addresses, or priority and port. Weights are ignored."""
        question = packet({"name": f"{name}.consul.", "type": kind, "edns": {"size": 4096}})
        message = dns.parse_message(self.line.datagram(question))
        parts = [record.data[0] for record in message.answers]
        numbers = [(part[1], int.from_bytes(part[4:6])) if kind == "SRV" else part for part in parts]
        texts = (".".join(map(str, components)).replace(self.line.address, "<self>") for components in numbers)
        return Reply(message.rcode, sorted(texts))

    def _resources(self, proxy: str) -> Reply:
        if proxy not in json.loads(self.line.http("GET", "/v1/agent/services").body):
            return Reply(404, "")
        stream = Stream(proxy, ROOT)
        self.line.converse(stream)
        return Reply(
            200,
            stream.error or self._normalize_body(json.dumps(envoy.summary(tokens.with_filters(stream.held))).encode()),
        )
