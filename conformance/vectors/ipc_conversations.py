"""Replays the recorded legacy RPC conversations. `replay()` is the entry point.

Each connection is checked in two ways. First, every message must round-trip byte for byte. Second, the requests from
the 0.5.2, 0.6.4 and 0.7.5 clients are sent to a pyconsul server that has the recorded agent's members, statistics and
keys, and it must reply with the recorded bytes.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict, deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import ConsulError, NetError
from pyconsul_agent.interfaces.ipc.handlers import Handlers, IPCActions
from pyconsul_agent.interfaces.ipc.server import IPCServer
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.operator import KeyringResponse
from pyconsul_agent.structs.requests import KeyringResponses
from pyconsul_agent.wire import ipc
from pyconsul_agent.wire.msgpack import build
from tests.support.formats import OldRequestHeader

VECTORS = Path(__file__).resolve().parents[1] / "vectors" / "ipc"

REQUEST_FORMS = {
    "handshake": ipc.Handshake, "join": ipc.Join, "force-leave": ipc.ForceLeave, "monitor": ipc.Monitor,
    "stop": ipc.Stop, "install-key": ipc.KeyOperation, "use-key": ipc.KeyOperation, "remove-key": ipc.KeyOperation,
    "list-keys": ipc.KeyOperation,
}  # fmt: skip
ANSWER_FORMS = {
    "members-lan": ipc.Members, "members-wan": ipc.Members, "join": ipc.Joined, "monitor": ipc.LogRecord,
    "install-key": ipc.KeyringAnswer, "use-key": ipc.KeyringAnswer, "remove-key": ipc.KeyringAnswer,
    "list-keys": ipc.KeyringAnswer, "stats": dict[str, dict[str, str]],
}  # fmt: skip
NOT_CANONICAL = {
    "header-extra-keys", "header-lowercase", "array-header", "missing-seq", "bin-strings",
}  # fmt: skip
"""Cases whose requests are only decoded, because pyconsul's encoder would never produce them."""


@dataclass
class Result:
    """The names of the replayed cases, and the failures with their reasons."""

    passed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)

    def note(self, name: str, problem: str) -> None:
        """Record one replay, which passed if `problem` is empty."""
        if problem:
            self.failed.append(f"{name}: {problem}")
        else:
            self.passed.append(name)


def load_recordings(folder: Path = VECTORS) -> list[tuple[str, dict[str, Any]]]:
    """Load all recordings as (name, case) pairs."""
    named_cases = []
    for path in sorted(folder.glob("consul-*.json")):
        named_cases += [(f"{path.stem}/{case['name']}", case) for case in json.loads(path.read_text())["cases"]]
    return named_cases


def replay(folder: Path = VECTORS) -> Result:
    """Replay every recording in `folder`."""
    result = Result()
    with World(seed=1) as world:
        for name, case in load_recordings(folder):
            for number, connection in enumerate(case["connections"]):
                messages = connection["messages"]
                for index, message in enumerate(messages):
                    if message["kind"] == "raw":
                        result.skipped.append(f"{name}#{number}.{index}: no message, sent as it is")
                    else:
                        result.note(f"{name}#{number}.{index}", same_after_recoding(case["name"], message))
                result.note(f"{name}#{number}", world.run(converse(world, case, messages)))
            if not case["connections"]:
                result.skipped.append(f"{name}: nothing was said")
    return result


# --- codec ---------------------------------------------------------------------------------------------------------


def decode_value(data: bytes) -> object:
    """Decode the single value in `data`."""
    stream = ipc.MessageSplitter()
    stream.feed(data)
    value = stream.next_value()
    if value is None or len(stream):
        raise ConsulError("not one whole message")
    return value[0]


def decoded(message: dict[str, Any]) -> object:
    """Decode a recorded message into its struct."""
    value = decode_value(bytes.fromhex(message["hex"]))
    if message["kind"] == "other":
        return value
    if message["kind"] == "header" and message["dir"] == "s2c":
        return ipc.decode_body(ipc.ResponseHeader, value)
    if message["kind"] == "header":
        header = ipc.decode_header(value, ipc.RequestHeader())
        return header if "Token" in message["value"] else OldRequestHeader(command=header.command, seq=header.seq)
    forms = REQUEST_FORMS if message["dir"] == "c2s" else ANSWER_FORMS
    form: Any = forms[message["of"]]
    return build(form, value) if message["of"] == "stats" else ipc.decode_body(form, value)


def same_after_recoding(case: str, message: dict[str, Any]) -> str:
    """Round-trip a message, and describe the difference if the bytes change."""
    try:
        value = decoded(message)
    except (ConsulError, KeyError) as error:
        return f"cannot be decoded: {error!r}"
    # 0.5 and 0.6 do not have RelayFactor.
    short = message.get("of") in REQUEST_FORMS and set(message["value"]) == {"Key"}
    if short or (case in NOT_CANONICAL and message["dir"] == "c2s"):
        return ""
    reencoded = ipc.encode(value).hex()
    return "" if reencoded == message["hex"] else f"{reencoded} is not {message['hex']}"


# --- server --------------------------------------------------------------------------------------------------------


class RecordedAgent:
    """A stub for the delegate and actions that returns the recorded agent's responses."""

    def __init__(self, case: str, messages: list[dict[str, Any]]) -> None:
        self.is_server = not (case.endswith("-on-client-agent") or case == "leave-client")
        self.log: list[tuple[str, dict[str, object]]] = []
        self._answers: dict[str, deque[Any]] = defaultdict(deque)
        self._lines: dict[int, list[str]] = defaultdict(list)
        self._monitors: deque[int] = deque()
        header: Any = None
        for message in messages:
            if message["dir"] == "c2s":
                continue
            value = decoded(message)
            if message["kind"] == "header":
                header = value
                if message.get("answers") == "monitor" and not header.error and header.seq not in self._monitors:
                    self._monitors.append(header.seq)
            elif message["of"] == "monitor":
                self._lines[header.seq].append(value.log)  # type: ignore[attr-defined]
            else:
                self._answers[message["of"]].append((header.error, value))

    def _next(self, command: str) -> Any:
        error, value = self._answers[command].popleft()
        if error:
            raise NetError(error)
        return value

    def lan_members(self) -> list[Member]:
        return [_member(row) for row in self._next("members-lan").members]

    def wan_members(self) -> list[Member]:
        return [_member(row) for row in self._next("members-wan").members]

    async def join_lan(self, addresses: list[str]) -> int:
        return int(self._next("join").num)

    join_wan = join_lan

    async def force_leave(self, node: str) -> None:
        return None

    async def leave(self) -> None:
        return None

    def reload(self) -> None:
        return None

    def stats(self) -> Any:
        return self._next("stats") if self._answers["stats"] else {"serf_lan": {"encrypted": "true"}}

    async def call(self, method: object, request: Any) -> KeyringResponses:
        answer = self._next({"list": "list-keys"}.get(request.operation, f"{request.operation}-key"))
        return KeyringResponses(responses=tuple(_pool(info, answer) for info in answer.info))

    def open_tap(self, level: str, wake: Any) -> Any:
        wake()
        return _Lines(self._lines[self._monitors.popleft()])

    def event(self, name: str, /, **fields: object) -> None:
        self.log.append((name, fields))

    debug = info = warn = error = event


class _Lines:
    dropped = 0

    def __init__(self, lines: list[str]) -> None:
        self._lines = lines

    def take(self) -> list[str]:
        lines, self._lines = self._lines, []
        return lines


def _member(row: ipc.MemberRow) -> Member:
    return Member(
        name=row.name,
        address=".".join(map(str, row.address or b"")),
        port=row.port,
        tags=row.tags or {},
        status=MemberStatus[row.status.upper()],
        protocol_min=row.protocol_min,
        protocol_max=row.protocol_max,
        protocol_current=row.protocol_current,
        delegate_min=row.delegate_min,
        delegate_max=row.delegate_max,
        delegate_current=row.delegate_current,
    )


def _pool(info: ipc.KeyringInfo, answer: ipc.KeyringAnswer) -> KeyringResponse:
    pool_key = (info.datacenter, info.pool)
    return KeyringResponse(
        wan=info.pool == "WAN",
        datacenter=info.datacenter,
        num_nodes=info.num_nodes,
        error=info.error,
        keys={entry.key: entry.count for entry in answer.keys or () if (entry.datacenter, entry.pool) == pool_key},
        messages={
            entry.node: entry.message for entry in answer.messages or () if (entry.datacenter, entry.pool) == pool_key
        },
    )


async def converse(world: World, case: dict[str, Any], messages: list[dict[str, Any]]) -> str:
    """Send the client's messages to the server, and describe any difference from the recorded replies."""
    agent: Any = RecordedAgent(case["name"], messages)
    actions = IPCActions(agent.leave, agent.reload, agent.stats, agent.open_tap, lambda tap: None)
    server = IPCServer(
        make_env(world, world.host("10.0.0.1")).net, Handlers(agent, actions, datacenter="dc1"), actions, agent
    )
    await server.start([("10.0.0.1", 8400)])
    try:
        reader, writer = await open_stream(make_env(world, world.host("10.0.0.2")).net, "10.0.0.1", 8400)
        for message in messages:
            if message["dir"] == "c2s":
                writer.write(bytes.fromhex(message["hex"]))
                if case["name"].startswith("monitor"):
                    await asyncio.sleep(1)  # wait for the log lines that preceded the next request
        if case["name"] == "half-close":
            writer.write_eof()
        actual, closed = await _read_until_quiet(reader)
        writer.close()
        if case.get("server_closed") is True and not closed:
            return "the connection was not closed"
        if case.get("server_closed") is False and closed and case["name"] != "half-close":
            return f"the connection was closed: {agent.log}"
        expected = b"".join(bytes.fromhex(message["hex"]) for message in messages if message["dir"] == "s2c")
        if case["name"].startswith("monitor"):
            return "" if _group_by_request(actual) == _group_by_request(expected) else "other answers or lines"
        return "" if actual == expected else f"{actual.hex()} is not {expected.hex()}"
    finally:
        await server.stop()


async def _read_until_quiet(reader: asyncio.StreamReader) -> tuple[bytes, bool]:
    """Read until 5 s pass without data. Return the data and whether the connection was closed."""
    buffer = b""
    while True:
        try:
            async with asyncio.timeout(5):
                data = await reader.read(65536)
        except TimeoutError:
            return buffer, False
        if not data:
            return buffer, True
        buffer += data


def _group_by_request(data: bytes) -> dict[object, list[object]]:
    """Group headers and bodies by Seq, since log lines interleave randomly with other responses."""
    stream = ipc.MessageSplitter()
    stream.feed(data)
    groups: dict[object, list[object]] = defaultdict(list)
    seq: object = None
    while (value := stream.next_value()) is not None:
        if isinstance(value[0], dict) and b"Seq" in value[0]:
            seq = value[0][b"Seq"]
        groups[seq].append(value[0])
    return groups
