"""Snapshots between ours and a real Consul: archives both ways, damaged ones, and snapshots inside one quorum."""

from __future__ import annotations

import gzip
import io
import os
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import pytest

from conformance.mixed.steps import PATIENT
from tests.support.agents import Agent, Program, Start, cluster, leader_known, serf_health
from tests.support.processes import OURS, SERVER_PORT
from tests.support.waiting import PATIENCE_S, wait_for, wait_for_value

pytestmark = pytest.mark.process


KEYS = 300
"""More than the trailing logs of these servers, so that a newcomer needs a snapshot."""
SERVER = ("-server", "-retry-interval=1s", "-hcl=raft_trailing_logs = 20", "-hcl=connect { enabled = false }")
"""Connect would turn on virtual IPs, which the real server's release cannot store."""
QUICK_ELECTION = "-hcl=performance { raft_multiplier = 1 }"
"""Only for a real server that votes alone: in a quorum, a stall of a second would change the leader."""
OUR_ADDRESS, REAL_ADDRESS = "127.0.77.2", "127.0.77.3"


def save(agent: Agent, query: str = "") -> bytes:
    """The archive that an agent gives."""
    reply = agent.call("GET", f"/v1/snapshot{query}", timeout_s=PATIENCE_S)
    status, body, headers = reply.status, reply.body, reply.headers
    if status != 200 or headers.get("content-type") != "application/x-gzip" or not headers.get("x-consul-index"):
        raise RuntimeError(f"save: {status} {body[:200]!r} {headers}")
    return body


def restore(agent: Agent, archive: bytes) -> tuple[int, str]:
    """Status and body of a restore."""
    status, body = agent.ask("PUT", "/v1/snapshot", archive, timeout_s=PATIENCE_S)
    return status, body.decode(errors="replace")


def wait_until_leader(agent: Agent) -> None:
    """Wait until a lone server leads and has registered itself, without which it makes no session."""
    wait_for(lambda: serf_health(agent, agent.name) == "passing", f"{agent.name} leads")


def fill(agent: Agent, mark: str) -> None:
    """State of many kinds: keys, a service with checks, a session with a lock, a prepared query, a tombstone."""
    agent.send("/v1/kv/mark", mark.encode())
    agent.send(f"/v1/kv/dir/{mark}?flags=42", bytes(range(256)))
    agent.send("/v1/kv/gone", b"x")
    agent.request("DELETE", "/v1/kv/gone")
    node = {"Node": "Outside", "Address": "10.9.8.7", "NodeMeta": {"external-node": "true"}}
    service = {"ID": "web1", "Service": "web", "Tags": ["a", "b"], "Port": 80, "Meta": {"v": mark}}
    check = {"Node": "Outside", "CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "web1"}
    agent.send("/v1/catalog/register", {**node, "Service": service, "Check": check})
    session = agent.send("/v1/session/create", {"Name": "s", "TTL": "60s", "LockDelay": "1s"})["ID"]
    agent.send(f"/v1/kv/lock?acquire={session}", b"held")
    agent.request("POST", "/v1/query", {"Name": f"q-{mark}", "Service": {"Service": "web"}})


PATHS = (
    "/v1/kv/?recurse", "/v1/session/list", "/v1/catalog/node/Outside", "/v1/health/service/web", "/v1/query",
    "/v1/catalog/services", "/v1/operator/autopilot/configuration",
)  # fmt: skip
TAGS = "/v1/catalog/services"
"""Consul lists the tags of a service in an order of its own each time."""


UNKNOWN_TO_1_8 = (
    *("Proxy", "Connect", "Interval", "Timeout", "ExposedPort"),
    *("Peer", "PeerName", "SamenessGroup", "Targets"),
)


def read_state(agent: Agent) -> dict[str, Any]:
    """What an agent's servers hold, with their indexes; the agent's own node is not part of it."""
    state = {}
    for path in PATHS:
        answer = agent.request("GET", path)
        body = without(answer.body, *UNKNOWN_TO_1_8)
        if path == TAGS and isinstance(body, dict):
            body = {name: sorted(tags) for name, tags in body.items()}
        state[path] = (answer.status, body)
    return state


def diff_states(state: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    """The paths whose answers differ."""
    return {path: (state[path], other[path]) for path in state if state[path] != other[path]}


def without(value: Any, *names: str) -> Any:
    """A JSON value without members of these names: 1.8 lacks some of them, or shows them differently."""
    if isinstance(value, dict):
        return {key: without(item, *names) for key, item in value.items() if key not in names}
    return [without(item, *names) for item in value] if isinstance(value, list) else value


# --- archives ------------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_consul_and_pyconsul_restore_each_others_snapshots(start: Start, real: Program) -> None:
    """One cluster of each make; archives go both ways, over HTTP and by both command lines."""
    ours = start(OURS, "ours", OUR_ADDRESS, "-bootstrap-expect=1", *SERVER)
    theirs = start(real, "real", REAL_ADDRESS, "-bootstrap-expect=1", *SERVER, QUICK_ELECTION)
    for agent in (ours, theirs):
        wait_until_leader(agent)
        fill(agent, agent.name)
    before = {agent.name: read_state(agent) for agent in (ours, theirs)}
    our_archive, their_archive = save(ours), save(theirs)
    for target, archive, source in ((theirs, our_archive, "ours"), (ours, their_archive, "real")):
        assert restore(target, archive) == (200, ""), f"{target.name} restores the archive of {source}"
        different = diff_states(read_state(target), before[source])
        assert different == {}, f"{target.name} has the state of {source}"
        assert target.send("/v1/kv/later", b"1") is True, f"{target.name} writes afterwards"
        assert _renew_session(target) == 200, f"{target.name} takes its session over"
    assert restore(ours, our_archive) == (200, ""), "ours restores its own again"
    assert read_state(ours) == before["ours"], "its state is as it was"
    check_damaged_archives(ours, theirs, our_archive, before["ours"])
    for program, name in ((real, "real"), (OURS, "our")):
        command_line(program, name, ours)
    command_line(OURS, "our", theirs)


def _renew_session(agent: Agent) -> int:
    sessions = agent.peek("/v1/session/list") or [{"ID": "none"}]
    return agent.request("PUT", f"/v1/session/renew/{sessions[0]['ID']}").status


def command_line(program: Program, name: str, agent: Agent) -> None:
    """`consul snapshot` of one make against an agent of another."""
    label = f"{name} command line on {agent.name}"
    with tempfile.TemporaryDirectory(prefix="conformance-") as folder:
        path = os.path.join(folder, "s.snap")
        agent.send("/v1/kv/cli", b"saved")
        code, text = agent.command(program, "snapshot", "save", path)
        assert code == 0 and text.startswith("Saved and verified snapshot to index "), (f"{label}: save", text)
        if program == OURS:  # 1.8.7 leaves the mode to the umask, 1.10 does not
            assert os.stat(path).st_mode & 0o777 == 0o600, f"{label}: the file is private"
        agent.send("/v1/kv/cli", b"changed")
        code, text = agent.command(program, "snapshot", "inspect", path)
        assert code == 0 and "Index" in text and "Version" in text, (f"{label}: inspect", text)
        assert agent.command(program, "snapshot", "restore", path) == (0, "Restored snapshot\n"), f"{label}: restore"
        wait_for_value(
            lambda: agent.request("GET", "/v1/kv/cli?raw").body, "saved", f"{label}: the value is back", tolerate=()
        )
        code, text = agent.command(program, "snapshot", "save", "-stale", path)
        assert code == 0, (f"{label}: save -stale", text)
        Path(path).write_bytes(b"garbage")
        expected_error = (
            "Error restoring snapshot: Unexpected response code: 500 (failed to decompress snapshot: unexpected EOF)\n"
        )
        assert agent.command(program, "snapshot", "restore", path) == (1, expected_error), (
            f"{label}: restore of garbage"
        )


def check_damaged_archives(ours: Agent, theirs: Agent, archive: bytes, state: dict[str, Any]) -> None:
    """Each kind of damage is refused, in the real one's words where they can be had, and changes nothing."""
    for name, data, is_same_error in make_damaged_archives(archive):
        our_answer, their_answer = restore(ours, data), restore(theirs, data)
        expected = their_answer
        if not is_same_error:
            expected = our_answer if our_answer[0] == their_answer[0] == 500 and our_answer[1] else their_answer
        assert our_answer == expected, f"damaged archive: {name}"
    assert read_state(ours) == state, "damaged archives change nothing"


def make_damaged_archives(archive: bytes) -> list[tuple[str, bytes, bool]]:
    """(what, the bytes, whether both must say the same)."""
    with tarfile.open(fileobj=io.BytesIO(gzip.decompress(archive))) as tar:
        members = {member.name: tar.extractfile(member).read() for member in tar}  # type: ignore[union-attr]
    state = members["state.bin"]
    corrupt_state = state[:100] + bytes([state[100] ^ 1]) + state[101:]
    sums = members["SHA256SUMS"]
    return [
        ("nothing", b"", True),
        ("five bytes", b"\x1f\x8b\x08ab", True),
        ("no gzip", b"this is no archive at all", True),
        ("cut in the middle", archive[: len(archive) // 2], False),
        ("cut in the last bytes", archive[:-3], True),
        ("wrong checksum of gzip", archive[:-8] + b"abcd" + archive[-4:], True),
        ("bytes behind it", archive + b"x" * 50, True),
        ("a changed state", pack_archive({**members, "state.bin": corrupt_state}), True),
        ("a changed meta.json", pack_archive({**members, "meta.json": members["meta.json"] + b" "}), True),
        ("an extra member", pack_archive({**members, "evil": b"x"}), True),
        ("a path out of it", pack_archive({"../../evil": b"x", **members}), True),
        ("no state", pack_archive({name: data for name, data in members.items() if name != "state.bin"}), True),
        ("no sums for the state", pack_archive({**members, "SHA256SUMS": sums_without(sums, b"state.bin")}), True),
        ("a sum of a stranger", pack_archive({**members, "SHA256SUMS": sums + b"00" * 32 + b"  evil\n"}), True),
        ("garbage inside gzip", gzip.compress(b"x" * 2048), False),
        ("a bomb", pack_archive({**members, "meta.json": b" " * 30_000_000}), False),
    ]


def sums_without(sums: bytes, name: bytes) -> bytes:
    """SHA256SUMS without one line."""
    return b"".join(line + b"\n" for line in sums.splitlines() if not line.endswith(name))


def pack_archive(members: dict[str, bytes]) -> bytes:
    """An archive of these members."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    # Not padded to 10 KiB as tar(1) does it: Go's reader takes that for bytes that do not belong there.
    tar_bytes = out.getvalue()
    return gzip.compress(tar_bytes.rstrip(b"\0") + bytes(-len(tar_bytes.rstrip(b"\0")) % 512) + bytes(1024))


# --- one quorum ----------------------------------------------------------------------------------------------------


def quorum(leader: tuple[Program, str, str], follower: tuple[Program, str, str], *, voters: int) -> None:
    """A leader whose log is cut takes a follower of the other make in; then a user restores through it."""
    with cluster() as start:
        # A nonvoter must stay one: a promotion at any moment is a new configuration, see below.
        promotion = f'-hcl=autopilot {{ server_stabilization_time = "{"1s" if voters == 2 else "1h"}" }}'
        first = start(
            *leader, "-bootstrap-expect=1", *SERVER, promotion, PATIENT, *([QUICK_ELECTION] if voters == 1 else [])
        )
        wait_until_leader(first)
        fill(first, first.name)
        for number in range(KEYS):
            first.send(f"/v1/kv/many/{number}", b"v%d" % number)
        save(first)
        second = start(*follower, "-bootstrap-expect=2", f"-retry-join={leader[2]}", *SERVER)
        if voters == 2:  # autopilot takes its time
            wait_for(lambda: _count_voters(first) == 2, f"{second.name} is a voter")
        wait_for(lambda: _has_installed_snapshot(second), f"{second.name} got a snapshot")
        wait_for(lambda: _has_same_keys(first, second), f"{second.name} has all keys")
        # 1.8 refuses while a configuration is newer than the last command.
        first.send("/v1/kv/settled", b"1")
        wait_for(lambda: second.peek("/v1/kv/settled?stale"), "both have a command after it")
        archive = save(second)
        stale = save(second, "?stale")
        assert len(archive) > 3000 and len(stale) > 3000, "archives of both sorts have the keys"
        first.send("/v1/kv/after", b"1")
        first.request("DELETE", "/v1/kv/many/1")
        assert restore(second, archive) == (200, ""), f"{second.name} passes a restore on to the leader"
        assert first.request("GET", "/v1/kv/after").status == 404, "the leader has the restored state"
        wait_for(lambda: _has_same_keys(first, second), "the follower has it too")
        assert second.send("/v1/kv/again", b"1") is True, "writes go on"
        wait_for(lambda: second.peek("/v1/kv/again?stale"), "on both")
        if voters == 2:
            assert _count_voters(first) == 2, "they still are a quorum"
        assert leader_known(second) == f"{first.address}:{SERVER_PORT}", "the leader is who it was"


def _count_voters(agent: Agent) -> int:
    servers = (agent.peek("/v1/operator/raft/configuration") or {"Servers": []})["Servers"]
    return sum(bool(server["Voter"]) for server in servers)


def _has_installed_snapshot(agent: Agent) -> bool:
    words = ("snapshot installed", "Installed remote snapshot", "installed remote snapshot")
    return any(word in line for line in agent.log_lines() for word in words)


def _has_same_keys(first: Agent, second: Agent) -> bool:
    rows = [agent.peek("/v1/kv/?recurse&stale") for agent in (first, second)]
    return bool(rows[0]) and rows[0] == rows[1]


def test_consul_follower_installs_pyconsul_snapshot(real: Program) -> None:
    """Ours leads, a real one gets the snapshot."""
    quorum((OURS, "ours", OUR_ADDRESS), (real, "real", REAL_ADDRESS), voters=2)


def test_pyconsul_follower_installs_consul_snapshot(real: Program) -> None:
    """A real one leads, ours gets the snapshot as a nonvoter."""
    quorum((real, "real", REAL_ADDRESS), (OURS, "ours", OUR_ADDRESS), voters=1)
