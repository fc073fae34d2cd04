"""A fake Docker Engine on a Unix socket, which reports the containers that a test defines and sends their events."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs


def container(
    name: str,
    *,
    image: str = "shop/web:1.2",
    ports: Mapping[str, int | None] | None = None,
    labels: Mapping[str, str] | None = None,
    environ: Mapping[str, str] | None = None,
    network: str = "bridge",
    ip: str = "172.17.0.9",
) -> dict[str, Any]:
    """Build a `GET /containers/{id}/json` response. `ports` maps "80/tcp" to a host port, or None if unpublished."""
    port_map = {
        port: [{"HostIp": "0.0.0.0", "HostPort": str(host_port)}] if host_port else None
        for port, host_port in (ports or {}).items()
    }
    is_host, bindings = network == "host", {port: binding for port, binding in port_map.items() if binding}
    return {
        "Id": f"id-{name}",
        "Name": f"/{name}",
        "State": {"Running": True, "Restarting": False},
        "Config": {
            "Image": image,
            "Labels": dict(labels or {}),
            "Env": [f"{key}={text}" for key, text in (environ or {}).items()],
            "ExposedPorts": {port: {} for port in port_map},
        },
        "HostConfig": {"NetworkMode": network, "PortBindings": {} if is_host else bindings},
        "NetworkSettings": {
            "Ports": {} if is_host else port_map,
            "Networks": {network: {"IPAddress": "" if is_host else ip}},
        },
    }


class FakeEngine:
    """A fake engine that accepts only API version `version`, much as real engines reject newer versions."""

    def __init__(self, path: Path, *, version: str = "1.41") -> None:
        self.path, self.version = path, version
        self.running: dict[str, dict[str, Any]] = {}
        self.asked: list[str] = []
        self._watchers: dict[asyncio.StreamWriter, dict[str, list[str]]] = {}
        """The event subscribers and their filters."""
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.start_unix_server(self._serve, self.path)

    async def stop(self) -> None:
        """Stop the engine and close all connections. The socket file remains, as it does after a crash."""
        if self._server is not None:
            self._server.close()
            for writer in list(self._watchers):
                writer.transport.abort()
            await self._server.wait_closed()
            self._server = None

    def run(self, name: str, **options: Any) -> None:
        """Start a container."""
        details = container(name, **options)
        self.running[details["Id"]] = details
        self._emit_event("start", details["Id"])

    def end(self, name: str) -> None:
        """Stop a container."""
        del self.running[f"id-{name}"]
        self._emit_event("die", f"id-{name}")

    def disconnect(self, name: str) -> None:
        """Disconnect a container from its networks."""
        self.running[f"id-{name}"]["NetworkSettings"] = {"Ports": {}, "Networks": {}}
        self._emit_event("disconnect", f"id-{name}", kind="network")

    def crash(self, name: str) -> None:
        """Crash a container. It remains listed while it waits to be restarted."""
        self.running[f"id-{name}"]["State"]["Restarting"] = True
        self._emit_event("die", f"id-{name}")

    def change_state(self, name: str, action: str, **state: Any) -> None:
        """Change fields of a container's `State`, and send the event `action`."""
        self.running[f"id-{name}"]["State"].update(state)
        self._emit_event(action, f"id-{name}")

    def _emit_event(self, action: str, identity: str, *, kind: str = "container") -> None:
        actor = {"ID": "bridge", "Attributes": {"container": identity}} if kind == "network" else {"ID": identity}
        for writer, filters in self._watchers.items():
            if kind in filters["type"] and action.partition(":")[0] in filters["event"]:
                writer.write(json.dumps({"Type": kind, "Action": action, "Actor": actor}).encode() + b"\n")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            path, _, query = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode().partition("?")
            self.asked.append(path)
            route = path.removeprefix(f"/v{self.version}")
            if route == "/events":
                writer.write(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n")
                self._watchers[writer] = json.loads(parse_qs(query)["filters"][0])
                await reader.read()
                del self._watchers[writer]
            else:
                status, body = self._answer(path, route)
                head = f"HTTP/1.0 {status} x\r\nApi-Version: {self.version}\r\nContent-Type: application/json\r\n\r\n"
                writer.write((head + json.dumps(body)).encode())
                await writer.drain()
        writer.close()

    def _answer(self, path: str, known: str) -> tuple[int, Any]:
        if path == "/_ping":
            return 200, "OK"
        if path == known:
            return 400, {"message": f"client version is not {self.version}"}
        if known == "/containers/json":
            return 200, [{"Id": identity} for identity in self.running]
        details = self.running.get(known.split("/")[2])
        return (200, details) if details else (404, {"message": "No such container"})


@contextlib.asynccontextmanager
async def fake_engine(path: Path, **options: Any) -> AsyncIterator[FakeEngine]:
    """Run a fake engine for the duration of the block."""
    engine = FakeEngine(path, **options)
    await engine.start()
    try:
        yield engine
    finally:
        await engine.stop()
