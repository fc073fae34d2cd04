"""Round-trips each message in the recorded legacy RPC conversations (port 8400) through its type.

Messages from the custom client (cases with a note) are only decoded, because no real client encodes them that way.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors.case import Case, Skip, assert_same, assert_true, load
from pyconsul_agent.wire.ipc import (
    ForceLeave,
    Handshake,
    Join,
    Joined,
    KeyOperation,
    KeyringAnswer,
    LogRecord,
    Members,
    MessageSplitter,
    Monitor,
    RequestHeader,
    ResponseHeader,
    Stop,
    decode_body,
    decode_header,
    encode,
)
from pyconsul_agent.wire.msgpack import decode, pack, unpack
from tests.support.formats import OldRequestHeader

KEY_COMMANDS = ("list-keys", "install-key", "use-key", "remove-key")
REQUESTS: dict[str, Any] = {
    "handshake": Handshake, "force-leave": ForceLeave, "join": Join, "monitor": Monitor, "stop": Stop,
    **dict.fromkeys(KEY_COMMANDS, KeyOperation),
}  # fmt: skip
ANSWERS: dict[str, Any] = {
    "monitor": LogRecord, "members-lan": Members, "members-wan": Members, "join": Joined,
    **dict.fromkeys(KEY_COMMANDS, KeyringAnswer),
}  # fmt: skip


def message(recorded_message: dict[str, Any], handmade: bool) -> None:
    """Check one header or body."""
    data = bytes.fromhex(recorded_message["hex"])
    from_client = recorded_message["dir"] == "c2s"
    if recorded_message["kind"] == "header":
        decoded: Any = (
            decode_header(unpack(data), RequestHeader()) if from_client else decode_body(ResponseHeader, unpack(data))
        )
        if from_client and b"Token" not in unpack(data):  # before 0.6
            decoded = OldRequestHeader(command=decoded.command, seq=decoded.seq)
    elif recorded_message["of"] == "stats":
        # Decode only: 0.7 encoded these long strings with the newer msgpack spec.
        assert_same(decode(Mapping[str, Mapping[str, str]], data), recorded_message["value"], "stats")  # type: ignore[type-abstract]
        return
    else:
        decoded = decode_body((REQUESTS if from_client else ANSWERS)[recorded_message["of"]], unpack(data))
        if isinstance(decoded, KeyOperation) and b"RelayFactor" not in unpack(data):  # before 0.7
            decoded = {"Key": decoded.key}
    if not (handmade and from_client):
        wrote = pack(decoded) if isinstance(decoded, dict) else encode(decoded)
        assert_same(
            wrote.hex(),
            recorded_message["hex"],
            f"{recorded_message['dir']} {recorded_message['kind']} {recorded_message.get('of', '')}",
        )


def conversation(case: dict[str, Any]) -> None:
    """Check all messages in a case, both individually and as split from their stream."""
    for connection in case["connections"]:
        typed_messages = [m for m in connection["messages"] if m["kind"] in ("header", "body")]
        for recorded_message in typed_messages:
            message(recorded_message, "note" in case)
        for side in ("c2s", "s2c"):
            side_messages = [bytes.fromhex(m["hex"]) for m in typed_messages if m["dir"] == side]
            cutter, values = MessageSplitter(), []
            for offset in range(0, len(stream := b"".join(side_messages)), 7):
                cutter.feed(stream[offset : offset + 7])
                while (value := cutter.next_value()) is not None:
                    values.append(value[0])
            assert_same(values, [unpack(data) for data in side_messages], f"{side} values")
            assert_true(not len(cutter), "bytes are left")


def cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield a case for each recorded conversation, for all versions."""
    for path in sorted(folder.glob("consul-*.json")):
        document = load(folder, path.stem)
        for case in document["cases"]:
            yield Case(f"{path.stem} {case['name']}", partial(conversation, case))
