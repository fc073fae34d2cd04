"""Helpers for running health checks in a test environment, and servers for them to probe."""

import asyncio

from pyconsul_agent.agent.checks.docker import DockerExecutor
from pyconsul_agent.agent.checks.runners import CheckDependencies, Result, create_probe
from pyconsul_agent.agent.outgoing.client import Client
from pyconsul_agent.env.base import Env, Listener, serve_streams
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.tls.contexts import AgentTLS

OUTPUT_BYTES_MAX = 4096


def make_client(env: Env, environ: dict[str, str] | None = None, tls: AgentTLS | None = None) -> Client:
    return Client(env.user_net, env.user_resolver, env.blocking, environ or {}, tls or AgentTLS())


def make_tools(
    env: Env, *, docker: str = "", environ: dict[str, str] | None = None, tls: AgentTLS | None = None
) -> CheckDependencies:
    """Build the dependencies that checks need, without a connection to a cluster."""
    tls = tls or AgentTLS()
    client = make_client(env, environ, tls)
    return CheckDependencies(
        env.clock, env.random, env.user_net, tls, env.process, env.user_resolver, env.blocking,
        client, DockerExecutor(client, docker), None,  # type: ignore[arg-type]
    )  # fmt: skip


async def outcome(env: Env, check: CheckType, output_bytes_max: int = OUTPUT_BYTES_MAX, **options: object) -> Result:
    """Run a check once and return its outcome."""
    return await create_probe(check, make_tools(env, **options), output_bytes_max)()  # type: ignore[arg-type]


class WebServer:
    """Responds to each path with the given bytes and closes the connection. For None, it sends nothing.

    With `keep_open`, it leaves the connection open until the client closes it.
    """

    def __init__(self, answers: dict[str, bytes | None], *, keep_open: bool = False) -> None:
        self.answers = answers
        self.requests: list[str] = []
        self._keep_open = keep_open
        self._listener: Listener | None = None

    async def start(self, env: Env, host: str, port: int = 0) -> int:
        self._listener = await serve_streams(env.net, self._serve, host, port)
        return self._listener.local[1]

    async def stop(self) -> None:
        assert self._listener is not None
        await self._listener.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            length = next((int(line[15:]) for line in head.split("\r\n") if line.startswith("Content-Length:")), 0)
            self.requests.append(head + (await reader.readexactly(length)).decode("latin-1"))
            answer = self.answers[head.split()[1]]
            if answer is None:
                await reader.read()
                return
            writer.write(answer)
            await writer.drain()
            if self._keep_open:
                await reader.read()
        except OSError, EOFError:
            return
        finally:
            writer.close()
