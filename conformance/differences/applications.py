"""Applications that wait, hold locks and write at one agent, and never retry. They run in real or in virtual time."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any

from conformance.dns.replies import packet
from pyconsul_agent.env.base import Net
from pyconsul_agent.sim.http_client import HTTPResponse, NoAnswer, request
from pyconsul_agent.wire import dns
from tests.support.processes import DNS_PORT, HTTP_PORT

DATACENTER = "dc1"
CHANGING_PATHS = (
    "/v1/kv/watched/key?raw",
    "/v1/kv/watched/key?raw&stale",
    "/v1/kv/watched/?recurse",
    "/v1/health/service/watched?passing",
    "/v1/health/service/watched?cached",
    "/v1/catalog/service/watched?stale",
    "/v1/catalog/service/watched?cached",
)
QUIET_PATHS = (
    "/v1/kv/quiet?raw",
    "/v1/kv/quiet?raw&stale",
    "/v1/kv/quiet?raw&consistent",
    "/v1/health/service/quiet?passing",
)
LONG_WAIT_S, SHORT_WAIT_S = 600, 20
TIMEOUT_S = 60.0
DNS_TIMEOUT_S = 5.0
SESSION_TTL_S = 15
"""The default of Go's lock, which renews the session after half of that time."""
PAUSE_AFTER_ERROR_S = 1.0


def now() -> float:
    """Return the event loop's time."""
    return asyncio.get_running_loop().time()


@dataclass
class Outcome:
    """What the applications noticed during one event."""

    read_errors: list[str] = field(default_factory=list)
    write_errors: list[str] = field(default_factory=list)
    lost_locks: list[str] = field(default_factory=list)
    late_responses: list[str] = field(default_factory=list)
    wrong_results: list[str] = field(default_factory=list)
    """Missed changes, and results that no linearizable register gives."""
    slowest_request_s: float = 0.0
    slowest_change_s: float = 0.0
    write_count: int = 0

    @property
    def faults(self) -> list[str]:
        return self.read_errors + self.write_errors + self.lost_locks + self.late_responses + self.wrong_results


@dataclass
class Register:
    """A key with one writer, whose values count up. Its history is linearizable if each read is within these bounds."""

    oldest_allowed: int = 0
    """The highest value that was acknowledged or read."""
    newest_sent: int = 0


@dataclass
class Observations:
    """The state that all applications share."""

    outcome: Outcome = field(default_factory=Outcome)
    registers: dict[str, Register] = field(default_factory=dict)
    seen_versions: dict[str, tuple[int, float]] = field(default_factory=dict)
    """The newest version that each watcher has received, and when."""
    late_after_s: float = 1.0
    """How much longer than its `wait` and the jitter of a sixteenth a response may take."""
    write_pause_s: float = 1.0
    is_writing: asyncio.Event = field(default_factory=asyncio.Event)
    stopping_agent: str = ""
    """The agent that is shutting down without a restart. It fails the requests that are in flight there."""
    is_rewound: bool = False
    """Whether a snapshot has been restored, which undoes acknowledged writes."""
    last_pause: tuple[float, Outcome] | None = None
    """When a paused server last resumed, and the outcome of that event."""

    def outcome_of_query(self, started_at: float, limit_s: float) -> Outcome:
        """Return the outcome that a late response belongs to.

        A paused server starts a query's wait when it resumes, so that query can end events later. It belongs to the
        pause only if it is on time when counted from then.
        """
        if self.last_pause is not None:
            resumed_at, outcome = self.last_pause
            if started_at < resumed_at and now() - resumed_at <= limit_s:
                return outcome
        return self.outcome


class Failed(Exception):
    """A request got no response, or an error. `status` is 0 without a response."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status


class Api:
    """The HTTP API of one agent, used for the first datacenter."""

    def __init__(self, net: Net, address: str, *, token: str = "", is_remote: bool = False) -> None:
        self.net, self.address, self.token, self.is_remote = net, address, token, is_remote

    async def call(self, method: str, path: str, body: Any = b"", timeout_s: float = TIMEOUT_S) -> HTTPResponse:
        """Send one request. Raises Failed unless the status is 200."""
        if self.is_remote:
            path += f"{'&' if '?' in path else '?'}dc={DATACENTER}"
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        address = (self.address, HTTP_PORT)
        try:
            response = await request(
                self.net, address, method, path, data, timeout_s=timeout_s, token=self.token, keep_alive=True
            )
        except NoAnswer as error:
            raise Failed(f"{method} {path}: {error}") from error
        if response.status != 200:
            text = response.body[:200].decode(errors="replace")
            raise Failed(f"{method} {path}: {response.status} {text}", response.status)
        return response

    async def json(self, method: str, path: str, body: Any = b"") -> Any:
        return json.loads((await self.call(method, path, body)).body)


async def publish(api: Api, name: str, version: int) -> None:
    """Set the key and the service that the watchers of `name` read, in one transaction. Raises Failed."""
    key = "quiet" if name == "quiet" else f"{name}/key"
    value = base64.b64encode(str(version).encode()).decode()
    service = {"ID": name, "Service": name, "Port": version}
    operations = [
        {"KV": {"Verb": "set", "Key": key, "Value": value}},
        {"Service": {"Verb": "set", "Node": "external", "Service": service}},
    ]
    await api.call("PUT", "/v1/txn", operations)


def _version_in(body: bytes) -> int:
    result = json.loads(body)
    if isinstance(result, int):
        return result
    if not result:
        return 0
    row = result[0]
    if "Value" in row:
        return int(base64.b64decode(row["Value"]))
    return int(row["ServicePort"] if "ServicePort" in row else row["Service"]["Port"])


class Applications:
    """The applications at one agent. `node` is the node in the first datacenter that owns their session."""

    def __init__(self, name: str, api: Api, node: str, observations: Observations) -> None:
        self._name, self._api, self._node, self._seen = name, api, node, observations
        observations.registers[name] = Register()

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return the applications. Each runs until it is cancelled."""
        return [
            *(self._watch(path, LONG_WAIT_S) for path in (*CHANGING_PATHS, *QUIET_PATHS)),
            *(self._watch(path, SHORT_WAIT_S) for path in QUIET_PATHS),
            self._hold_lock(),
            self._write(),
            self._read(),
            self._resolve(),
            self._pass_check(),
        ]

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        started_at = now()
        try:
            yield
        finally:
            outcome = self._seen.outcome
            outcome.slowest_request_s = max(outcome.slowest_request_s, now() - started_at)

    async def _note_error(self, errors: list[str], error: object) -> None:
        errors.append(f"at {self._name}: {error}")
        await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _watch(self, path: str, wait_s: int) -> None:
        watcher = f"at {self._name}: {path}"
        index = 0
        version = 0
        while True:
            started_at = now()
            try:
                response = await self._api.call(
                    "GET", f"{path}&index={index}&wait={wait_s}s", timeout_s=2 * LONG_WAIT_S
                )
            except Failed as error:
                await self._note_error(self._seen.outcome.read_errors, error)
                continue
            limit_s = wait_s * 17 / 16 + self._seen.late_after_s
            if (took_s := now() - started_at) > limit_s:
                outcome = self._seen.outcome_of_query(started_at, limit_s)
                outcome.late_responses.append(f"{watcher}: {took_s:.1f} s for wait={wait_s}s")
            index = int(response.headers["x-consul-index"])
            previous_version, version = version, _version_in(response.body)
            if version < previous_version and not self._seen.is_rewound:
                self._seen.outcome.wrong_results.append(f"{watcher}: version {version} after {previous_version}")
            if version != previous_version and path in CHANGING_PATHS:
                self._seen.seen_versions[watcher] = version, now()

    async def _hold_lock(self) -> None:
        """Hold a lock as Go's client does by default: it is lost when the query that watches its key fails."""
        path = f"/v1/kv/locks/{self._name}"
        session = (await self._api.json("PUT", "/v1/session/create", self._session_options()))["ID"]
        assert await self._api.json("PUT", f"{path}?acquire={session}")
        async with asyncio.TaskGroup() as group:
            group.create_task(self._renew(session))
            index = 0
            while True:
                try:
                    response = await self._api.call("GET", f"{path}?consistent&index={index}", timeout_s=LONG_WAIT_S)
                except Failed as error:
                    await self._note_error(self._seen.outcome.lost_locks, error)
                    continue
                index = int(response.headers["x-consul-index"])
                if json.loads(response.body)[0].get("Session") != session:
                    self._seen.outcome.lost_locks.append(f"at {self._name}: the session has ended")

    def _session_options(self) -> dict[str, str]:
        return {"TTL": f"{SESSION_TTL_S}s", "Node": self._node}

    async def _renew(self, session: str) -> None:
        while True:
            try:
                with self._timed():
                    await self._api.call("PUT", f"/v1/session/renew/{session}")
            except Failed as error:
                await self._note_error(self._seen.outcome.read_errors, error)
            else:
                await asyncio.sleep(SESSION_TTL_S / 2)

    async def _write(self) -> None:
        """Count up in a key. A write that is applied twice fails its own check of the key's index."""
        register = self._seen.registers[self._name]
        path = f"/v1/kv/registers/{self._name}"
        await self._api.call("PUT", path, 0)
        while await self._seen.is_writing.wait():
            errors = self._seen.outcome.read_errors
            try:
                with self._timed():
                    index = (await self._api.call("GET", path)).headers["x-consul-index"]
                register.newest_sent += 1
                errors = self._seen.outcome.write_errors
                with self._timed():
                    is_written = await self._api.json("PUT", f"{path}?cas={index}", register.newest_sent)
            except Failed as error:
                await self._note_error(errors, error)
                continue
            outcome = self._seen.outcome
            outcome.write_count += 1
            if is_written:
                register.oldest_allowed = register.newest_sent
            elif not (self._seen.is_rewound or outcome.write_errors):  # a failed write may still be applied later
                outcome.wrong_results.append(f"at {self._name}: the only writer lost a check-and-set")
            await asyncio.sleep(self._seen.write_pause_s)

    async def _read(self) -> None:
        """Read each agent's register in turn."""
        while await self._seen.is_writing.wait():
            for name, register in self._seen.registers.items():
                oldest_allowed = register.oldest_allowed
                try:
                    with self._timed():
                        value = await self._api.json("GET", f"/v1/kv/registers/{name}?raw")
                except Failed as error:
                    await self._note_error(self._seen.outcome.read_errors, error)
                    continue
                if not (oldest_allowed <= value <= register.newest_sent or self._seen.is_rewound):
                    self._seen.outcome.wrong_results.append(f"at {self._name}: read {value} after {oldest_allowed}")
                register.oldest_allowed = max(register.oldest_allowed, value)
                await asyncio.sleep(self._seen.write_pause_s)

    async def _resolve(self) -> None:
        question = packet({"name": f"quiet.service.{DATACENTER}.consul.", "type": "A"})
        while await self._seen.is_writing.wait():
            replies: asyncio.Queue[bytes] = asyncio.Queue()
            udp = await self._api.net.datagrams(lambda data, _, put=replies.put_nowait: put(data), "0.0.0.0", 0)
            try:
                udp.send(question, (self._api.address, DNS_PORT))
                async with asyncio.timeout(DNS_TIMEOUT_S):
                    message = dns.parse_message(await replies.get())
                if not message.answers:
                    await self._note_error(self._seen.outcome.read_errors, f"DNS: response code {message.rcode}")
            except TimeoutError:
                await self._note_error(self._seen.outcome.read_errors, "DNS: no response")
            finally:
                udp.close()
            await asyncio.sleep(self._seen.write_pause_s)

    async def _pass_check(self) -> None:
        local_api = Api(self._api.net, self._api.address, token=self._api.token)
        await local_api.call("PUT", "/v1/agent/service/register", {"Name": "worker", "Check": {"TTL": "15s"}})
        while True:
            try:
                with self._timed():
                    await local_api.call("PUT", "/v1/agent/check/pass/service:worker")
            except Failed as error:
                await self._note_error(self._seen.outcome.write_errors, error)
            await asyncio.sleep(5)
