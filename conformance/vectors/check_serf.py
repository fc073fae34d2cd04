"""Checks the serf layer against the gossip vectors: messages, state changes, coordinates and the snapshot file."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors.case import Case, Mismatch, Skip, assert_same, assert_true, load
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.coordinate import CoordinateClient, CoordinateError, distance_ns
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.member import MemberEvent, UserEvent
from pyconsul_agent.swim.effects import DeliverUserMessage, MergeRemoteState, Node, NotifyJoin, NotifyLeave
from pyconsul_agent.wire import serf
from pyconsul_agent.wire.gossip import NodeState, PushPull, UserMessage, decode_message
from pyconsul_agent.wire.gossip_packet import open_packet_body
from pyconsul_agent.wire.gossip_stream import decode_stream
from pyconsul_agent.wire.msgpack import to_plain
from pyconsul_agent.wire.serf_snapshot import replay

Vector = dict[str, Any]

LATER_DENIAL = "leave-intent-about-self-is-refuted"
"""An intentional difference: pyconsul refutes a leave one Lamport tick later. See Serf._refute_leave."""

WORDS = {"Join": "join", "Leave": "leave", "Failed": "failed", "Update": "update", "Reap": "reap"}


def to_vector_format(value: Any) -> Any:
    """Convert plain wire values to the vector format."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, dict):
        return {k: to_vector_format(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [to_vector_format(v) for v in value]
    return value


def message_fields(message: Any) -> dict[str, Any]:
    """Return a message's fields in the vector format."""
    return {k: v for k, v in to_vector_format(to_plain(message)).items() if k}


# --- messages -------------------------------------------------------------------------------------------------


def message(vector: Vector) -> None:
    """Round-trip a serf message."""
    data, expected = bytes.fromhex(vector["hex"]), dict(vector["decoded"])
    assert_same(data[0], expected.pop("type"), "type")
    if expected.get("nil"):
        assert_same(serf.decode_conflict(data), None, "decoded")
        assert_same(serf.encode_conflict(None), data, "encoded")
        return
    decoded: Any = serf.decode(data)
    inner = expected.pop("inner", None)
    assert_same(message_fields(decoded), expected, "decoded")
    if inner is not None:
        assert_same(decoded.inner.hex(), inner, "inside")
    assert_same(serf.encode(decoded), data, "encoded")


def query_filter(vector: Vector) -> None:
    """Round-trip a query filter."""
    data = bytes.fromhex(vector["hex"])
    item = serf.decode_filter(data)
    assert_same(message_fields(item), {k: v for k, v in vector["decoded"].items() if k != "filter"}, "decoded")
    assert_same(serf.encode_filter(item), data, "encoded")


def check_tags(vector: Vector) -> None:
    """Round-trip a node's metadata."""
    data = bytes.fromhex(vector["hex"])
    assert_same(serf.decode_tags(data), vector["decoded"]["tags"], "decoded")
    assert_same(serf.encode_tags(vector["decoded"]["tags"]), data, "encoded")


def consul_event(vector: Vector) -> None:
    """Round-trip the payload of a Consul user event."""
    data = bytes.fromhex(vector["hex"])
    event = serf.decode_consul_event(data)
    assert_same(message_fields(event), vector["decoded"], "decoded")
    assert_same(serf.encode_consul_event(event), data, "encoded")


LAYERS: dict[str, Callable[[Vector], None]] = {
    "serf": message,
    "filter": query_filter,
    "meta": check_tags,
    "consul-event": consul_event,
}


# --- captured -------------------------------------------------------------------------------------------------


def pair_parts(vector: Vector) -> Iterator[tuple[Any, Vector]]:
    """Pair each decoded part of a captured packet with its recorded form."""
    parts = [decode_message(part) for part in open_packet_body(bytes.fromhex(vector["hex"])).messages]
    yield from zip(parts, vector["decoded"]["messages"], strict=True)


def captured_packet(vector: Vector) -> None:
    """Check the serf messages, tags and coordinates in a captured packet."""
    for part, expected in pair_parts(vector):
        if "serf" in expected:
            captured_message(part, expected["serf"])
        if "tags" in expected:
            assert_same(serf.decode_tags(part.meta), expected["tags"], "tags")
            assert_same(serf.decode_tags(serf.encode_tags(expected["tags"])), expected["tags"], "our tags")
        if "coordinate" in expected:
            coordinate = serf.decode_coordinate(part.payload)
            assert_same({"version": 1, **message_fields(coordinate)}, expected["coordinate"], "coordinate")
            assert_same(serf.encode_coordinate(coordinate), part.payload, "our coordinate")


def captured_message(part: Any, expected: Vector) -> None:
    """Round-trip one serf message from a captured packet."""
    assert_true(isinstance(part, UserMessage), "no user message")
    decoded: Any = serf.decode(part.data)
    assert_same(decoded.TYPE, expected["serf_type"], "type")
    if isinstance(decoded, serf.Relay):
        assert_same(message_fields(decoded), expected["header"], "header")
        assert_same(message_fields(serf.decode(decoded.inner)), expected["inner"]["fields"], "inside")
    elif isinstance(decoded, serf.QueryResponse) and decoded.payload and "payload" in expected:
        assert_same({"hex": decoded.payload.hex()}, expected["fields"]["Payload"], "payload")
    else:
        assert_same(message_fields(decoded), expected["fields"], "fields")
    assert_same(serf.encode(decoded), part.data, "encoded")


def user_state(vector: Vector) -> None:
    """Check the serf part of a captured push/pull."""
    stream = decode_stream(bytes.fromhex(vector["hex"]))
    assert isinstance(stream, PushPull)
    state = serf.decode_as(serf.PushPullState, stream.user_state)
    actual = message_fields(state)
    slots = actual.pop("Events")
    expected = dict(vector["decoded"]["user"]["fields"])
    events = expected.pop("Events")
    assert_same(actual, expected, "fields")
    assert_same(len(slots), events["len"], "number of event slots")
    assert_same({str(i): slot for i, slot in enumerate(slots) if slot}, events["set"], "events")
    assert_same(serf.decode(serf.encode(state)), state, "round trip")


def capture_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each unencrypted capture that contains serf data."""
    for vector in load(folder, "captured_serf")["vectors"] + load(folder, "captured_consul")["vectors"]:
        keys = {key for m in vector["decoded"].get("messages", []) for key in m}
        if vector["layer"] == "packet" and keys & {"serf", "tags", "coordinate"}:
            yield Case(f"serf in {vector['name']}", partial(captured_packet, vector))
        if vector["decoded"].get("user"):
            yield Case(f"serf state in {vector['name']}", partial(user_state, vector))


# --- rules ----------------------------------------------------------------------------------------------------


def node(name: str, number: int = 2, **tags: str) -> Node:
    """Return a live member as the failure detector reports it."""
    return Node(
        name=name,
        address=f"10.0.0.{number}",
        port=8301,
        meta=serf.encode_tags(tags),
        versions=bytes((1, 5, 2, 2, 5, 4)),
        incarnation=1,
        state=NodeState.ALIVE,
    )


def new_serf(name: str = "me", **options: Any) -> Serf:
    """Return a `Serf` whose only member is itself."""
    core = Serf(SerfConfig(), name=name, tags={"role": "node"}, rng=random.Random(7), **options)
    core.start(0.0)
    core.handle(NotifyJoin(node(name, 1)), 0.0)
    core.take()
    return core


def format_events(effects: list[Any]) -> list[str]:
    """Return the events among the effects, in the vector format."""
    texts = []
    for effect in effects:
        if isinstance(effect, MemberEvent):
            texts.append(f"member-{WORDS[effect.kind.value]} {effect.member.name}")
        elif isinstance(effect, UserEvent):
            texts.append(f"user-event: {effect.name} {effect.payload.decode()}")
    return texts


def apply(core: Serf, step: Vector) -> None:
    """Apply one step of a scenario."""
    match step["op"]:
        case "memberlist_join":
            core.handle(NotifyJoin(node(step["node"])), 0.0)
        case "memberlist_leave":
            core.handle(NotifyLeave(node(step["node"])), 0.0)
        case "msg":
            core.handle(DeliverUserMessage(bytes.fromhex(step["hex"]), ("10.0.0.9", 8301)), 0.0)
        case "pushpull_user_state":
            if step["join_ignores_old_events"]:
                core.begin_join()
            core.handle(MergeRemoteState(bytes.fromhex(step["hex"]), step["is_join"]), 0.0)
            if step["join_ignores_old_events"]:
                core.finish_join(0, 0.0)
        case "set_event_min_time":
            core._events.min_time = step["value"]
        case other:
            raise Mismatch(f"unknown step {other}")


def scenario(vector: Vector) -> None:
    """Replay a scenario, comparing each step with the Go implementation."""
    core = new_serf(vector["local"])
    for number, step in enumerate(vector["steps"]):
        prefix = f"step {number} ({step['op']}), "
        before = core.stats()
        apply(core, step)
        after: Any = core.stats()
        assert_same(format_events(core.take()), step["events"], prefix + "events")
        queue_growth = {k: after[f"{k}_queue"] - before[f"{k}_queue"] for k in ("intent", "event", "query")}
        assert_same(queue_growth, step["rebroadcast"], prefix + "rebroadcast")
        clocks = {k: after[f"{k}_time"] for k in ("member", "event", "query")}
        table = core._table
        members = {n: {"Status": r.status.label, "LTime": r.status_ltime} for n, r in table.records.items()}
        if vector["name"] == LATER_DENIAL:
            clocks["member"] -= 1
            members["me"]["LTime"] -= 1
        assert_same(clocks, step["clocks"], prefix + "clocks")
        assert_same(members, step["members"], prefix + "members")
        intents = {n: {"ltime": i.ltime, "type": i.kind.value} for n, i in table.intents.items()}
        assert_same(intents, step["intents"], prefix + "intents")
        assert_same((after["failed"], after["left"]), (step["failed"], step["left"]), prefix + "failed, left")


def query_timeout(row: Vector) -> None:
    """Check the default query timeout."""
    config = SerfConfig(gossip_interval_s=row["gossip_interval_ns"] / 1e9, query_timeout_mult=row["mult"])
    core = Serf(config, name="me", tags={}, rng=random.Random(1))
    assert_same(round(core.query_timeout_s(row["num_alive"]) * 1e9), row["timeout_ns"])


def snapshot(vector: Vector) -> None:
    """Check the members and clocks restored from a snapshot file."""
    state = replay(vector["file"], rejoin_after_leave=vector["rejoin_after_leave"])
    actual = {
        "alive": state.alive,
        "clock": state.clock,
        "event_clock": state.event_clock,
        "query_clock": state.query_clock,
    }
    assert_same(actual, vector["decoded"])


# --- coordinates ----------------------------------------------------------------------------------------------


def coordinate(fields: Vector) -> VivaldiCoordinate:
    """Build a coordinate from its fields in vivaldi.json."""
    return VivaldiCoordinate(
        vec=tuple(float(x) for x in fields["Vec"]),
        error=float(fields["Error"]),
        adjustment=float(fields["Adjustment"]),
        height=float(fields["Height"]),
    )


def close(actual: VivaldiCoordinate, wanted: VivaldiCoordinate) -> bool:
    """Compare two coordinates, allowing for floating-point rounding."""
    pairs = [*zip(actual.vec or (), wanted.vec or (), strict=True)]
    pairs += [(actual.error, wanted.error), (actual.adjustment, wanted.adjustment), (actual.height, wanted.height)]
    return all(math.isclose(a, b, rel_tol=1e-9, abs_tol=1e-15) for a, b in pairs)


def vivaldi(vector: Vector) -> None:
    """Check a sequence of coordinate updates."""
    client = CoordinateClient(random.Random(1), start=coordinate(vector["start"]))
    for number, step in enumerate(vector["steps"]):
        other, error = coordinate(step["other"]), step.get("error", "")
        if not error:
            distance = distance_ns(client.coordinate, other)
            assert_true(abs(distance - step["distance_before_ns"]) <= 1, f"step {number}: distance {distance}")
        try:
            client.observe(step["node"], other, step["rtt_ns"] / 1e9)
        except CoordinateError as refusal:
            assert_true(
                error and error in str(refusal), f"step {number}: refused with {refusal}, recorded is {error!r}"
            )
        else:
            assert_true(not error, f"step {number}: taken, recorded is {error!r}")
        if "result" in step:
            assert_true(close(client.coordinate, coordinate(step["result"])), f"step {number}: {client.coordinate}")
    assert_same(client.resets, vector["resets"], "resets")


def distance(vector: Vector) -> None:
    """Check the distance between two coordinates, to the nanosecond."""
    actual = distance_ns(coordinate(vector["a"]), coordinate(vector["b"]))
    assert_true(abs(actual - vector["distance_ns"]) <= 1, f"{actual} is not {vector['distance_ns']}")


def cases(folder: Path) -> Iterator[Case | Skip]:
    """Yield a case for each serf vector."""
    for vector in load(folder, "messages")["vectors"]:
        if vector["layer"] in LAYERS:
            yield Case(vector["name"], partial(LAYERS[vector["layer"]], vector))
        elif vector["layer"] not in ("packet", "stream"):
            yield Skip(vector["name"], vector["layer"])
    yield from capture_cases(folder)
    for vector in load(folder, "serf_state")["scenarios"]:
        yield Case(f"serf_state {vector['name']}", partial(scenario, vector))
    for row in load(folder, "timing")["query_timeout"]:
        yield Case(f"query_timeout {row['num_alive']}", partial(query_timeout, row))
    for vector in load(folder, "snapshot")["vectors"]:
        yield Case(f"snapshot {vector['name']}", partial(snapshot, vector))
    document = load(folder, "vivaldi")
    for vector in document["sequences"]:
        yield Case(f"vivaldi {vector['name']}", partial(vivaldi, vector))
    for number, vector in enumerate(document["distances"]):
        yield Case(f"vivaldi distance {number}", partial(distance, vector))
