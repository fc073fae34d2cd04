"""Every way to read: each reader says what it holds, and what a consistent read at the leader implies for it."""

import asyncio
import json
import re
from contextlib import aclosing, closing, suppress

from pydantic import BaseModel

from conformance.differences.xds_stream import Stream
from pyconsul_agent.agent.mesh import proxy_reads
from pyconsul_agent.api import watching
from pyconsul_agent.api.balancing import tables
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.endpoints.health import read_instances
from pyconsul_agent.api.errors import NoAnswer
from pyconsul_agent.api.transport import build_reply
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.wire import dns, xds
from tests.sim.convergence.lab import GRPC_PORT
from tests.support.acl_cluster import DNS_PORT, ROOT

BOUND_S = 6.0
"""How long after the calm a reader may differ. That includes a watcher's handler, and its pause after an error."""
WAIT_S = 600
EDNS_4096 = b"\0\0\x29\x10\0\0\0\0\0\0\0"


def with_query(path, *parts):
    query = "&".join(filter(None, parts))
    if not query:
        return path
    return f"{path}{'&' if '?' in path else '?'}{query}"


def normalized(value):
    """Drop empty fields and the order of lists, in which subscriptions and queries may differ."""
    if isinstance(value, dict):
        return {key: rest for key in value if (rest := normalized(value[key]))}
    if isinstance(value, list):
        return sorted(map(normalized, value), key=lambda item: json.dumps(item, sort_keys=True))
    return value


def content(response):
    return response.status, normalized(json.loads(response.body)) if response.status == 200 else None


def ports(rows):
    return sorted({row["Service"]["Port"] for row in rows or ()})


class Reader:
    """One way to read `subject` at an agent. `mode` is a query parameter, such as `stale`."""

    bound_s = BOUND_S

    def __init__(self, judge, agent, subject, mode="", token=ROOT):
        self.judge = judge
        self.lab = judge.lab
        self.agent = agent
        self.subject = subject
        self.mode = mode
        self.token = token
        self.value = "nothing yet"
        self._task = None

    def __repr__(self):
        return f"{type(self).__name__} of {self.target()} at {self.agent} with token {self.lab.secret(self.token)[-4:]}"

    def start(self):
        self.stop()
        self._task = asyncio.ensure_future(self.follow())

    def stop(self):
        if self._task is not None:
            self._task.cancel()

    def check_running(self):
        """Raise the error that has ended the reader, if any."""
        if self._task.done():
            self._task.result()

    async def follow(self):
        """Read now and then, also during the faults, which fills the caches."""
        while True:
            await asyncio.sleep(self.lab.draw.uniform(5, 90))
            await self.held()

    async def held(self):
        return self.value

    async def expected(self):
        return await self.judge.truth(self.subject, self.token)

    def target(self, *parts):
        datacenter = "dc=dc1" if self.agent is self.lab.outsider else ""
        return with_query(self.subject, self.mode, datacenter, *parts)

    async def get(self, *parts, timeout_s=20):
        return await self.lab.ask(self.agent, f"GET {self.target(*parts)}", token=self.token, timeout_s=timeout_s)


class Poll(Reader):
    async def held(self):
        await self.get()  # only a repeated request is served from the caches of replies
        return content(await self.get())


class Timeline:
    """Checks that the results of one reader never go back, except after a restore or a recovery."""

    def __init__(self, reader):
        self._reader = reader
        self._index = 0
        self._value = None
        self._history = None

    def add(self, response):
        reader = self._reader
        index, value = int(response.headers["x-consul-index"]), content(response)
        # An agent that restarts has an empty cache, and knows nothing of what it served before.
        history = None if reader.judge.is_restoring else (reader.judge.restore_count, reader.agent.agent)
        if history is not None and history == self._history and index < self._index and value != self._value:
            reader.judge.report(reader, f"went back from index {self._index} to {index}", value, self._value)
        self._index, self._value, self._history = index, value, history


class FrequentPoll(Poll):
    """Polls an agent's cache often enough to see it go back in time."""

    async def follow(self):
        timeline = Timeline(self)
        while True:
            await asyncio.sleep(0.5)
            if self.judge.has_faults and (response := await self.get()).status == 200:
                timeline.add(response)


class Watch(Reader):
    """Consul's own watch loop: it starts again after an error or a lower index, and skips an unchanged index."""

    is_simple = False

    async def follow(self):
        timeline = Timeline(self)
        handler_s = self.lab.pick(0, 0, 0.1, 2)
        index = 0
        while True:
            response = await self.get(f"index={index}&wait={WAIT_S}s" if index else "", timeout_s=2 * WAIT_S)
            if response.status not in (200, 404):
                if response.status == 403:
                    self.value = content(response)
                if response.status == 403 or not self.is_simple:
                    index = 0
                await asyncio.sleep(1)
                continue
            if not index:  # a first read is not served from a subscription, and may be stale
                timeline = Timeline(self)
            if not self._is_uncached_stale_read():
                timeline.add(response)
            new_index = int(response.headers["x-consul-index"])
            if self.is_simple or new_index != index:
                self.value = content(response)
            index = 0 if new_index < index and not self.is_simple else new_index
            await asyncio.sleep(handler_s)

    def _is_uncached_stale_read(self):
        """Such a read shows whatever its server has, and may go back in time. It must still converge."""
        agent_streams = self.agent in self.lab.clients and self.agent.flags.get("use_streaming_backend", True)
        is_streamed = agent_streams and self.subject.startswith(("/v1/health/service/", "/v1/health/connect/"))
        return self.mode == "stale" and not is_streamed


class SimpleWatch(Watch):
    """The loop of most tutorials: it takes every response, and keeps its index after an error."""

    is_simple = True


class Changes(Reader):
    """Builds the keys under app/ from the journal, and reads them again after a 410."""

    async def follow(self):
        while True:
            head = await self.lab.ask(self.agent, "GET /v1/changes?kind=kv&prefix=none/")
            keys = await self.lab.ask(self.agent, "GET /v1/kv/app/?recurse")
            if head.status == 200 and keys.status in (200, 404):
                self.value = self._flags(content(keys))
                await self._apply_changes(json.loads(head.body))
            await asyncio.sleep(1)

    async def _apply_changes(self, page):
        while True:
            position = f"index={page['Index']}&history={page['History']}"
            response = await self.get(f"kind=kv&prefix=app/&{position}&wait={WAIT_S}s", timeout_s=2 * WAIT_S)
            if response.status == 410:
                return
            if response.status != 200:
                await asyncio.sleep(1)
                continue
            page = json.loads(response.body)
            for change in page["Changes"]:
                self.value.pop(change["Key"], None)
                if change["Op"] == "set":
                    self.value[change["Key"]] = change.get("Flags", 0)

    @staticmethod
    def _flags(keys):
        return {row["Key"]: row.get("Flags", 0) for row in keys[1] or ()}

    async def expected(self):
        return self._flags(await self.judge.truth("/v1/kv/app/?recurse", ROOT))


class Lookup(Reader):
    """A DNS query for `subject`, which is a name below `consul.`. `token` is the agent's token for DNS."""

    async def held(self):
        kind = dns.A if self.subject.endswith(".node") else dns.SRV
        packet = dns.pack(dns.Message(7, 0x100, (f"{self.subject}.consul.", kind, 1)))
        packet = packet[:11] + b"\1" + packet[12:] + EDNS_4096
        replies = asyncio.Queue()
        socket = await self.lab.site.env.net.datagrams(lambda data, _: replies.put_nowait(data), "0.0.0.0", 0)
        with closing(socket):
            for _ in range(3):  # only a repeated query is served from the caches of replies
                socket.send(packet, (self.agent.ip, DNS_PORT))
                try:
                    reply = dns.parse_message(await asyncio.wait_for(replies.get(), 5))
                except TimeoutError:
                    return "no reply"
        if reply.rcode not in (0, dns.NXDOMAIN):
            return f"rcode {reply.rcode}"
        records = [record.data[0] for record in reply.answers if record.type == kind]
        if kind == dns.A:
            return sorted({".".join(map(str, record)) for record in records})
        return sorted({int.from_bytes(record[4:6]) for record in records})

    async def expected(self):
        match self.subject.split("."):
            case [name, "node"]:
                _, node = await self.judge.truth(f"/v1/catalog/node/{name}", self.token)
                return [node["Node"]["Address"]] if node else []
            case [name, "query"]:
                _, result = await self.judge.truth(f"/v1/query/{name}/execute", self.token)
                return ports((result or {}).get("Nodes"))
            case [name, "service", peer, "peer"]:
                path = f"/v1/health/service/{name}?peer={peer}"
            case [*tags, name, "service"]:
                path = with_query(f"/v1/health/service/{name}", *(f"tag={tag}" for tag in tags))
        _, rows = await self.judge.truth(path, self.token)
        return ports(row for row in rows or () if all(one["Status"] != "critical" for one in row.get("Checks", ())))


class Envoy(Reader):
    """The endpoints that a sidecar gets for its upstream."""

    bound_s = BOUND_S + proxy_reads.PAUSE_MAX_S

    async def follow(self):
        while True:
            with suppress(OSError, ConsulError):  # the agent is down, and Envoy connects again
                await self._receive()
            await asyncio.sleep(1)

    async def _receive(self):
        stream = Stream("app-sidecar-proxy", self.lab.secret(ROOT))
        reader, writer = await open_stream(self.lab.site.env.net, self.agent.ip, GRPC_PORT)
        with closing(writer):
            while not stream.error:
                writer.write(stream.outgoing())
                if not (data := await reader.read(65536)):
                    return
                stream.feed(data)
                if endpoints := stream.held.get(xds.ENDPOINTS):
                    text = json.dumps([value for name, value in endpoints.items() if name.startswith("web.")])
                    self.value = sorted(set(map(int, re.findall(r'"port_value": (\d+)', text))))

    async def expected(self):
        return ports((await self.judge.truth(self.subject, ROOT))[1])


class SimulatedCaller(Caller):
    """Sends the Python client's requests to a reader's agent."""

    def __init__(self, reader):
        self._reader = reader

    def now(self):
        return self._reader.lab.now()

    async def send(self, method, target, body=b"", timeout_s=None, token=None):
        reader = self._reader
        line = f"{method} {target}"
        response = await reader.lab.ask(reader.agent, line, body, token=reader.token, timeout_s=timeout_s or 30)
        if not response.status:
            raise NoAnswer("no response")
        return build_reply(response.status, lambda name: response.headers.get(name.lower()), response.body)


class PythonWatch(Reader):
    """`watch_instances` of the service `subject`."""

    bound_s = BOUND_S + watching.PAUSE_S_MAX

    async def follow(self):
        while True:
            with suppress(ConsulError):  # the application starts its watch again
                async with aclosing(Client(SimulatedCaller(self)).watch_instances(self.subject)) as results:
                    async for instances in results:
                        self.value = sorted({instance.port for instance in instances})
            self.value = []
            await asyncio.sleep(1)

    async def expected(self):
        return ports((await self.judge.truth(f"/v1/health/service/{self.subject}?passing", self.token))[1])


class PythonTable(PythonWatch):
    """The table of instances from which the Python client's resolvers choose."""

    bound_s = BOUND_S + tables.BACKOFF_S_MAX

    async def follow(self):
        self._table = table = tables.Table(read_instances(self.subject, {"passing": True}, {}), self.subject)
        while True:
            await self.held()
            if table.wants_watch() and table.claim(self):
                await table.follow(SimulatedCaller(self))
                table.release(self)
            await asyncio.sleep(1)

    async def held(self):
        try:
            instances = await self._table.value(SimulatedCaller(self), self.lab.now() + 5)
        except ConsulError:
            return []
        return sorted({instance.port for instance in instances})


class Settings(BaseModel):
    level: int = 0


class PythonSettings(Reader):
    """`live_settings` of the tree that contains the key `subject`."""

    bound_s = PythonWatch.bound_s
    _settings = None

    async def follow(self):
        while True:
            with suppress(ConsulError):  # the application starts again
                async with Client(SimulatedCaller(self)).live_settings(Settings, "conf") as self._settings:
                    await asyncio.Event().wait()
            await asyncio.sleep(1)

    async def held(self):
        return self._settings and self._settings.value.level

    async def expected(self):
        _, (entry,) = await self.judge.truth(self.subject, ROOT)
        return entry["Flags"]
