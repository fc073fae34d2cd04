"""Test applications and callers for proxies, and a fake agent whose CA and intentions the test controls."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs, urlsplit

from cryptography import x509

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.telemetry.logging import LogStream
from pyconsul_agent.tls import issuing
from tests.support.waiting import eventually

PATIENCE_S = 60
TRUST_DOMAIN = "11111111-2222-3333-4444-555555555555.consul"
ROTATION = {"Provider": "consul", "Config": {"PrivateKeyType": "ec", "PrivateKeyBits": 384}}


def log_into(lines: list[str]):
    return LogStream(write=lines.append, wall_ns=int).logger("proxy")


async def echo(reader, writer) -> None:
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()


@contextlib.asynccontextmanager
async def serve_application(host: str, handler=echo, **options):
    """Run an application and yield its address."""
    tasks = set()

    async def serve(reader, writer) -> None:
        tasks.add(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            await handler(reader, writer)

    async with await asyncio.start_server(serve, sock=socket.create_server((host, 0)), **options) as server:
        try:
            yield server.sockets[0].getsockname()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks)


@contextlib.asynccontextmanager
async def open_streams(address, **options):
    """Open streams to a (host, port) address or a Unix socket."""
    async with timeout(PATIENCE_S):
        if isinstance(address, str):
            reader, writer = await asyncio.open_unix_connection(address.removeprefix("unix:"))
        else:
            reader, writer = await asyncio.open_connection(*address, **options)
        try:
            yield reader, writer
        finally:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


async def can_echo(address, data: bytes = b"hello", **options) -> bool:
    """Return whether a new connection echoes the data, or False if it is refused or closed without a reply."""
    try:
        async with open_streams(address, **options) as (reader, writer):
            writer.write(data)
            assert await reader.readexactly(len(data)) == data
    except asyncio.IncompleteReadError as error:
        assert not error.partial
        return False
    except ConnectionError:
        return False
    return True


def spiffe_uri(service: str, datacenter: str = "dc1", trust_domain: str = TRUST_DOMAIN) -> str:
    return f"spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{service}"


class Root:
    def __init__(self, name: str) -> None:
        self._key = issuing.make_key()
        self.pem = issuing.issue(self._template(name, self._key, ca=True), self._key)

    def leaf(self, *uris: str) -> dict[str, str]:
        key = issuing.make_key()
        template = self._template("leaf", key, names=[*map(x509.UniformResourceIdentifier, uris)])
        pem = issuing.issue(template, self._key, issuing.load_certificate(self.pem))
        return {"CertPEM": pem, "PrivateKeyPEM": issuing.key_pem(key), "ServiceURI": uris[0]}

    @staticmethod
    def _template(name, key, **fields) -> issuing.CertificateTemplate:
        validity = (datetime.now(UTC) - timedelta(hours=1), datetime.now(UTC) + timedelta(hours=1))
        subject, serial = issuing.common_name(name), x509.random_serial_number()
        return issuing.CertificateTemplate(
            serial=serial, subject=subject, public_key=key.public_key(), validity=validity, **fields
        )


class ScriptedAgent:
    """A transport that fakes an agent.

    The first root signs certificates. `failures` maps path fragments to exceptions or replies.
    """

    def __init__(self) -> None:
        self.roots = [Root("first")]
        self.intentions, self.instances, self.failures = [], [], {}
        self.default = {"Authorized": True, "Reason": "default"}
        self.lookups = 0
        self._index = 1
        self._changed = asyncio.Event()
        self._asked = {}

    async def change(self, **values) -> None:
        """Publish a change, and wait until every watch has processed a response that includes it."""
        await eventually(lambda: len(self._asked) >= 3, timeout_s=PATIENCE_S)
        before = dict(self._asked)
        vars(self).update(values)
        self._index += 1
        self._changed.set()
        self._changed = asyncio.Event()
        # A watch is done once it blocks on the new index, or retries after a failure.
        await eventually(
            lambda: all(
                task.done() or self._asked[task][1] == self._index or self._asked[task][0] > count + 1
                for task, (count, _) in before.items()
            ),
            timeout_s=PATIENCE_S,
        )

    async def send(self, method: str, target: str, body: bytes) -> Reply:
        path, query = urlsplit(target).path, parse_qs(urlsplit(target).query)
        task, index = asyncio.current_task(), int(query.get("index", ["0"])[0])
        if method == "GET" and (index or task in self._asked):
            self._asked[task] = (self._asked.get(task, (0,))[0] + 1, index)
        if index == self._index:
            with contextlib.suppress(TimeoutError):
                async with timeout(float(query["wait"][0].removesuffix("s"))):
                    await self._changed.wait()
        for part, failure in self.failures.items():
            if part in path and isinstance(failure, Reply):
                return failure
            if part in path:
                raise failure
        return Reply(200, self._index, json.dumps(self._document(path, query)).encode())

    def _document(self, path: str, query) -> object:
        if path.endswith("/roots"):
            return {"TrustDomain": TRUST_DOMAIN, "Roots": [{"RootCert": root.pem} for root in self.roots]}
        if "/leaf/" in path:
            return self.roots[0].leaf(spiffe_uri(path.rpartition("/")[2]))
        if path.endswith("/match"):
            return {query["name"][0]: self.intentions}
        if path.endswith("/authorize"):
            return self.default
        self.lookups += 1
        return [{"Service": {"Address": host, "Port": port}} for host, port in self.instances]
