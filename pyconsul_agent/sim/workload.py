"""The simulation's seeded clients, which call the agents' HTTP API from a separate machine and record the results.

Every written value is unique, so a value identifies its write. Each worker sends requests sequentially. A request that
gets no response has the outcome `info`. Its worker then continues with the same worker number, which is safe because
the checkers only consider time intervals.
"""

from __future__ import annotations

import asyncio
import base64
import json
import random
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import quote

from pyconsul_agent.env.base import Env
from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.sim.cluster import HTTP_PORT, Cluster, Node
from pyconsul_agent.sim.history import AppliedLog, History, Operation
from pyconsul_agent.sim.http_client import HTTPResponse, NoAnswer, request

CONSISTENCY_MODES = ("default", "consistent", "stale")
SESSION_TTL_S = 10
WATCH_WAIT_S = 2
GENERAL_PATH_EVERY = 5
"""One in this many requests sends `Connection: close`, which forces the general path instead of the shortcut."""


class WorkloadOptions(Record, kw_only=True):
    """The size and operation mix of a workload, chosen randomly for each seed."""

    workers: int = 3
    keys: int = 4
    locks: int = 2
    services: int = 3
    pause_s: float = 0.4
    """Mean time between two operations of a worker."""
    timeout_s: float = 10.0
    weights: tuple[tuple[str, int], ...] = (
        ("put", 6),
        ("get", 10),
        ("cas", 4),
        ("delete", 1),
        ("watch", 2),
        ("lock", 3),
        ("renew", 2),
        ("service", 1),
    )

    @classmethod
    def draw(cls, rng: random.Random) -> WorkloadOptions:
        """Choose random workload options."""
        return cls(
            workers=rng.randint(2, 5),
            keys=rng.randint(1, 5),
            locks=rng.randint(1, 2),
            pause_s=rng.choice((0.1, 0.3, 0.6)),
            timeout_s=rng.choice((3.0, 10.0, 20.0)),
            weights=tuple((name, rng.randint(0, 10) or weight) for name, weight in cls().weights),
        )


class Workload:
    """Runs the client workers and records their operations in a history."""

    def __init__(
        self,
        cluster: Cluster,
        applied_log: AppliedLog,
        options: WorkloadOptions,
        random: random.Random,
        *,
        ip: str = "10.0.0.101",
    ) -> None:
        self.history = History()
        self._cluster = cluster
        self._applied_log = applied_log
        self._options = options
        self._random = random
        self._running = True
        self._known_indexes: dict[str, int] = {}
        self._env: Env
        self._ready = asyncio.Event()
        self._finished = asyncio.Event()
        host = cluster.world.network.add_host(ip, name="clients")
        self.process = cluster.world.process(host, self._main, name="clients")

    async def _main(self, env: Env) -> None:
        self._env = env
        self._ready.set()
        await self._finished.wait()

    async def run(self) -> None:
        """Run the workers until `stop` is called."""
        await self._ready.wait()
        await self.process.call(self._all)

    async def _all(self) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(self._options.workers):
                group.create_task(self._worker(number, random.Random(self._random.getrandbits(64))))  # noqa: S311

    def stop(self) -> None:
        """Stop starting new operations, but let those in progress finish."""
        self._running = False

    async def close(self) -> None:
        """Stop the clients' process."""
        self._finished.set()
        await self.process.wait()

    # --- one worker -------------------------------------------------------------------------------------------------

    async def _worker(self, number: int, rng: random.Random) -> None:
        names = [name for name, _ in self._options.weights]
        weights = [weight for _, weight in self._options.weights]
        worker = _Worker(self, number, rng)
        while self._running:
            await asyncio.sleep(rng.expovariate(1 / self._options.pause_s))
            if not self._running:
                return
            await worker.do(rng.choices(names, weights)[0])

    async def ask(
        self, operation: Operation, node: Node, method: str, path: str, body: bytes = b""
    ) -> HTTPResponse | None:
        """Send a request and record its outcome.

        Returns the response if its status is 200 or 404, and otherwise None.
        """
        operation.number = len(self.history.operations)
        operation.begin = self._env.clock.monotonic()
        operation.applied_before = self._applied_log.highest
        self.history.operations.append(operation)
        try:
            response = await request(
                self._env.net,
                (node.ip, HTTP_PORT),
                method,
                path,
                body,
                timeout_s=self._options.timeout_s,
                keep_alive=operation.number % GENERAL_PATH_EVERY != 0,
            )
        except NoAnswer as error:
            operation.outcome = "info" if error.sent else "fail"
            operation.detail = str(error)
            response = None
        operation.end = self._env.clock.monotonic()
        operation.applied_after = self._applied_log.highest
        if response is None:
            return None
        if response.status in (200, 404):
            operation.outcome = "ok"
            return response
        operation.outcome = "info" if response.status >= 500 else "fail"
        operation.detail = f"{response.status} {response.body[:200].decode('latin-1')}"
        return None

    # --- operations that others use too -----------------------------------------------------------------------------

    async def put(self, worker: int, node: Node, key: str, value: str) -> Operation:
        """Write a key unconditionally."""
        operation = Operation(number=0, worker=worker, node=node.name, f="put", key=key, value=value)
        await self.ask(operation, node, "PUT", f"/v1/kv/{key}", value.encode())
        return operation

    async def get(
        self, worker: int, node: Node, key: str, mode: str = "default", *, index: int = 0, wait_s: int = 0
    ) -> Operation:
        """Read a key. With `index`, block for up to `wait_s` until the key changes."""
        operation = Operation(number=0, worker=worker, node=node.name, f="get", key=key, mode=mode)
        if index:
            operation.guard = index
            operation.detail = f"wait {wait_s}"
        parts = [mode] if mode != "default" else []
        parts += [f"index={index}&wait={wait_s}s"] if index else []
        query = "?" + "&".join(parts) if parts else ""
        response = await self.ask(operation, node, "GET", f"/v1/kv/{key}{query}")
        if response is not None:
            operation.header = int(response.headers.get("x-consul-index", "0"))
            if response.status == 200:
                row = json.loads(response.body)[0]
                operation.read = base64.b64decode(row["Value"] or "").decode()
                operation.index, operation.lock_index = row["ModifyIndex"], row["LockIndex"]
                operation.session = row.get("Session", "")
        return operation

    async def run_in_process(self, work: Callable[[], Awaitable[Operation]]) -> Operation:
        """Run an operation in the clients' process, so that its request originates from their machine."""
        await self._ready.wait()
        return await self.process.call(work)

    async def services(self, node: Node, node_name: str) -> list[tuple[str, tuple[str, ...]]] | None:
        """Return (ID, tags) for each catalog service on the node `node_name`, or None if the request fails.

        This read is not recorded in the history.
        """
        try:
            response = await self.process.call(
                lambda: request(self._env.net, (node.ip, HTTP_PORT), "GET", f"/v1/catalog/node/{node_name}")
            )
        except NoAnswer:
            return None
        if response.status != 200:
            return None
        services = (json.loads(response.body) or {}).get("Services") or {}
        return sorted((name, tuple(row["Tags"] or ())) for name, row in services.items() if name != "consul")

    @property
    def nodes(self) -> Sequence[Node]:
        """The nodes that clients can send requests to."""
        return list(self._cluster.nodes.values())

    @property
    def options(self) -> WorkloadOptions:
        """The options chosen for this workload."""
        return self._options


class _Worker:
    """One simulated client, with its session, lock and last seen indexes."""

    def __init__(self, workload: Workload, number: int, random: random.Random) -> None:
        self._workload = workload
        self._number = number
        self._random = random
        self._count = 0
        self._modify_indexes: dict[str, int] = {}
        self._query_indexes: dict[str, int] = {}
        self._session = ""
        self._held = ""

    async def do(self, operation_name: str) -> None:
        """Perform one operation on a random node. A full lock cycle takes several operations."""
        node = self._random.choice(self._workload.nodes)
        await getattr(self, f"_{operation_name}")(node)

    def _key(self) -> str:
        return f"key/{self._random.randrange(self._workload.options.keys)}"

    def _next_value(self) -> str:
        self._count += 1
        return f"{self._number}.{self._count:03}"  # fixed length, so that the shortcut can learn the request's shape

    def _new_operation(self, node: Node, kind: str, key: str = "", value: str = "") -> Operation:
        return Operation(number=0, worker=self._number, node=node.name, f=kind, key=key, value=value)

    async def _put(self, node: Node) -> None:
        if self._count % 2:  # only a server that considers itself leader uses the write shortcut
            node = self._random.choice(
                [candidate for candidate in self._workload.nodes if candidate.is_leader] or [node]
            )
        await self._workload.put(self._number, node, self._key(), self._next_value())

    async def _get(self, node: Node) -> None:
        key = self._random.choice((self._key(), self._key(), self._random_lock_key()))
        operation = await self._workload.get(self._number, node, key, self._random.choice(CONSISTENCY_MODES))
        if operation.outcome == "ok":
            self._modify_indexes[key] = operation.index

    async def _watch(self, node: Node) -> None:
        key = self._key()
        index = self._query_indexes.get(key, 0)
        mode = self._random.choice(("default", "default", "stale"))
        operation = await self._workload.get(self._number, node, key, mode, index=index, wait_s=WATCH_WAIT_S)
        if operation.outcome == "ok":
            self._query_indexes[key] = operation.header

    async def _cas(self, node: Node) -> None:
        operation = self._new_operation(node, "cas", self._key(), self._next_value())
        operation.guard = self._modify_indexes.get(operation.key, 0)
        path = f"/v1/kv/{operation.key}?cas={operation.guard}"
        self._record_conditional_result(
            operation, await self._workload.ask(operation, node, "PUT", path, operation.value.encode())
        )

    async def _delete(self, node: Node) -> None:
        operation = self._new_operation(node, "delete", self._key())
        await self._workload.ask(operation, node, "DELETE", f"/v1/kv/{operation.key}")

    def _record_conditional_result(self, operation: Operation, response: HTTPResponse | None) -> None:
        if response is not None and response.body != b"true":
            operation.outcome = "fail"
            operation.detail = "refused"

    # --- locks ------------------------------------------------------------------------------------------------------

    def _random_lock_key(self) -> str:
        return f"lock/{self._random.randrange(self._workload.options.locks)}"

    async def _lock(self, node: Node) -> None:
        if not self._session:
            await self._create_session(node)
        elif self._held:
            operation = self._new_operation(node, "release", self._held, self._next_value())
            await self._change_lock(operation, node)
            self._held = ""
        elif self._random.random() < 0.2:
            await self._destroy_session(node)
        else:
            operation = self._new_operation(node, "acquire", self._random_lock_key(), self._next_value())
            await self._change_lock(operation, node)
            if operation.outcome != "fail":
                self._held = operation.key

    async def _change_lock(self, operation: Operation, node: Node) -> None:
        operation.session = self._session
        path = f"/v1/kv/{operation.key}?{operation.f}={self._session}"
        self._record_conditional_result(
            operation, await self._workload.ask(operation, node, "PUT", path, operation.value.encode())
        )
        if find_code(operation.detail, ErrorCode.INVALID_SESSION):
            operation.outcome = "fail"
            self._session = ""

    async def _create_session(self, node: Node) -> None:
        operation = self._new_operation(node, "session")
        body = {
            "TTL": f"{SESSION_TTL_S}s",
            "LockDelay": self._random.choice(("0s", "1s", "5s")),
            "Behavior": self._random.choice(("release", "delete")),
            "NodeChecks": self._random.choice(([], ["serfHealth"])),
        }
        response = await self._workload.ask(operation, node, "PUT", "/v1/session/create", json.dumps(body).encode())
        if response is not None:
            self._session = operation.session = json.loads(response.body)["ID"]

    async def _destroy_session(self, node: Node) -> None:
        operation = self._new_operation(node, "destroy")
        operation.session, self._session = self._session, ""
        await self._workload.ask(operation, node, "PUT", f"/v1/session/destroy/{operation.session}")

    async def _renew(self, node: Node) -> None:
        if not self._session:
            return
        operation = self._new_operation(node, "renew")
        operation.session = self._session
        response = await self._workload.ask(operation, node, "PUT", f"/v1/session/renew/{self._session}")
        if response is not None and response.status == 404:
            operation.outcome = "fail"
            operation.detail = "unknown"
            self._session = ""

    # --- services ---------------------------------------------------------------------------------------------------

    async def _service(self, node: Node) -> None:
        name = f"service{self._random.randrange(self._workload.options.services)}"
        if self._random.random() < 0.6:
            operation = self._new_operation(node, "register", name, self._next_value())
            body = {"Name": name, "Tags": [operation.value], "Check": {"TTL": "30s", "Status": "passing"}}
            await self._workload.ask(operation, node, "PUT", "/v1/agent/service/register", json.dumps(body).encode())
        else:
            operation = self._new_operation(node, "deregister", name)
            await self._workload.ask(operation, node, "PUT", f"/v1/agent/service/deregister/{quote(name)}")
