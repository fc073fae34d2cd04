"""`operator recover` on data directories as servers leave them."""

import io
import json
from pathlib import Path
from time import time_ns

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.server.membership.recovery import recover_if_requested
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, Server
from pyconsul_agent.wire import known_servers, msgpack
from tests.support.loops import run_async
from tests.support.raft_cluster import Recorder

IDS = [f"{n}{n}{n}{n}{n}{n}{n}{n}-0000-0000-0000-000000000000" for n in range(1, 8)]
SEVEN = Configuration(servers=tuple(Server(id=name, address=f"10.0.0.{n}:8300") for n, name in enumerate(IDS, 1)))
FIVE = Configuration(servers=SEVEN.servers[:5])
TWO = Configuration(servers=SEVEN.servers[:2])
ONE = Configuration(servers=SEVEN.servers[:1])


def server(
    folder: Path,
    number: int,
    *,
    term: int,
    index: int,
    among: Configuration = FIVE,
    ends_with: Configuration | None = None,
) -> str:
    """The data directory of a stopped server, with a log up to there."""
    path = folder / f"s{number}"
    (path / "raft").mkdir(parents=True)
    (path / "node-id").write_text(IDS[number - 1])
    (path / "raft" / "peers.info").write_text("")

    async def fill():
        env = real_env()
        storage = SqliteRaftStorage(
            str(path / "raft"), blocking=env.blocking.worker("raft"), wall_ns=env.clock.wall_ns, log=Recorder()
        )
        await storage.load()
        first = LogEntry(index=1, term=1, type=EntryType.CONFIGURATION, data=msgpack.encode(among))
        rest = [LogEntry(index=n, term=term, type=EntryType.NOOP) for n in range(2, index + 1)]
        if ends_with is not None:
            rest[-1] = LogEntry(index=index, term=term, type=EntryType.CONFIGURATION, data=msgpack.encode(ends_with))
        await storage.commit(hard_state=HardState(term=term), entries=[first, *rest])
        await storage.close()
        await env.blocking.close()

    run_async(fill())
    return str(path)


def recover(*arguments, answer=b""):
    out, err = io.StringIO(), io.StringIO()
    code = main(
        ["operator", "recover", *arguments], out=out, err=err, stdin=io.BytesIO(answer), environ={}, make_env=real_env
    )
    return code, out.getvalue(), err.getvalue()


def test_survivors_are_listed_and_recover_after_confirmation(tmp_path):
    lagging_dir, best = server(tmp_path, 1, term=3, index=9), server(tmp_path, 2, term=4, index=7)
    code, out, err = recover(lagging_dir, best, answer=b"yes\n")
    assert (code, err) == (0, "")
    rows = [line.split() for line in out.splitlines()]
    assert rows[1] == [lagging_dir, IDS[0], "10.0.0.1:8300", "3", "9", "behind"]
    assert rows[2] == [best, IDS[1], "10.0.0.2:8300", "4", "7", "most", "data"]
    assert "Lost servers: 10.0.0.3:8300" in out
    expected_peers = [{"id": IDS[n], "address": f"10.0.0.{n + 1}:8300", "non_voter": False} for n in (0, 1)]
    for path in (lagging_dir, best):
        assert json.loads((Path(path) / "raft" / "peers.json").read_bytes()) == expected_peers


@pytest.mark.parametrize("answer", [b"", b"y\n", b"no\n"])
def test_nothing_changes_without_confirmation(tmp_path, answer):
    path = server(tmp_path, 1, term=3, index=9)
    code, _, err = recover(path, answer=answer)
    assert (code, err) == (1, "Nothing was changed\n")
    assert not (Path(path) / "raft" / "peers.json").exists()


def test_peer_flag_adds_remote_server_to_peers_file(tmp_path):
    path = server(tmp_path, 1, term=3, index=9)
    assert recover("-yes", f"-peer={IDS[4]}=10.9.9.9:8300", path)[0] == 0
    rows = json.loads((Path(path) / "raft" / "peers.json").read_bytes())
    assert [row["address"] for row in rows] == ["10.0.0.1:8300", "10.9.9.9:8300"]


def test_no_best_directory_is_chosen_with_remote_survivors(tmp_path):
    paths = [server(tmp_path, number, term=3, index=index, among=SEVEN) for number, index in ((1, 8), (2, 9))]
    _, out, _ = recover(f"-peer={IDS[2]}=10.0.0.3:8300", *paths)
    behind_row, ahead_row = out.splitlines()[1:3]
    assert behind_row.rstrip().endswith("behind")
    assert ahead_row.endswith("not compared with -peer")


def test_single_directory_is_not_marked_best(tmp_path):
    _, out, _ = recover(server(tmp_path, 1, term=3, index=9))
    assert out.splitlines()[1].endswith("not compared")


def test_survivors_can_proceed_without_absent_server(tmp_path):
    paths = [server(tmp_path, number, term=3, index=9, among=SEVEN) for number in (1, 2)]

    async def start(directory):
        env = real_env()

        def storage():
            return SqliteRaftStorage(directory, blocking=env.blocking.worker("raft"), wall_ns=time_ns, log=Recorder())

        assert await recover_if_requested(env, directory, storage, Recorder())
        after = storage()
        state = await after.load()
        await after.close()
        await env.blocking.close()
        return len(state.snapshot.configuration.servers), state.snapshot.recovered, state.unproven

    for peers, server_count in (([f"-peer={IDS[2]}=10.0.0.3:8300"], 3), ([], 2)):
        code, out, err = recover("-yes", *peers, *paths)
        assert (code, err) == (0, "")
        assert [run_async(start(f"{path}/raft")) for path in paths] == [(server_count, True, True)] * 2
    assert f"Lost servers: 10.0.0.3:8300 ({IDS[2]})." in out


def test_next_steps_are_shown_only_when_enrolled(tmp_path):
    path = server(tmp_path, 1, term=3, index=9)
    assert "cluster takeover" not in recover("-yes", path)[1]
    (Path(path) / "enrollment.json").write_text("{}")
    assert "run `cluster takeover`. Then run `cluster retire` for each lost server" in recover("-yes", path)[1]
    assert "among the lost writes is undone" in recover("-yes", path)[1]


def test_recover_refuses_when_survivors_form_quorum(tmp_path):
    paths = [server(tmp_path, number, term=3, index=9) for number in (1, 2, 3)]
    code, _, err = recover("-yes", *paths)
    assert code == 1
    assert "3 of 5 voters are left, which is a quorum: just start them" in err
    assert not (Path(paths[0]) / "raft" / "peers.json").exists()


def requested_addresses(path):
    return [row["address"] for row in json.loads(Path(path, "raft/peers.json").read_bytes())]


def test_servers_that_left_are_recovered_from_the_newest_copy(tmp_path):
    older = server(tmp_path, 3, term=3, index=7, ends_with=TWO)
    newer = server(tmp_path, 2, term=3, index=9, ends_with=ONE)
    code, out, err = recover("-yes", older, newer)
    assert (code, err) == (0, "")
    assert f"Lost servers: 10.0.0.1:8300 ({IDS[0]})." in out
    assert f"Kept: all writes up to index 9, from {newer}." in out
    assert "may have accepted later writes" in out
    assert requested_addresses(older) == requested_addresses(newer) == ["10.0.0.2:8300", "10.0.0.3:8300"]


def test_peer_may_be_a_server_that_left(tmp_path):
    path = server(tmp_path, 2, term=3, index=9, ends_with=ONE)
    recover("-yes", f"-peer={IDS[2]}=10.0.0.3:8300", path)
    assert requested_addresses(path) == ["10.0.0.2:8300", "10.0.0.3:8300"]


def test_server_that_left_is_not_recovered_next_to_the_last_voter(tmp_path):
    paths = [server(tmp_path, number, term=3, index=9, ends_with=ONE) for number in (2, 1)]
    assert "1 of 1 voters are left, which is a quorum" in recover("-yes", *paths)[2]


def test_address_that_the_log_lacks_comes_from_gossip(tmp_path):
    path = server(tmp_path, 2, term=3, index=9, among=ONE)
    own_row = known_servers.KnownServer(IDS[1], "s2", "10.0.0.22:8301")
    Path(path, "serf").mkdir()
    Path(path, "serf/servers.json").write_bytes(known_servers.encode([own_row], left=True))
    recover("-yes", path)
    assert requested_addresses(path) == ["10.0.0.22:8300"]


def test_operator_supplies_an_address_that_is_unknown_or_taken(tmp_path):
    paths = [server(tmp_path, 2, term=3, index=9, among=ONE), server(tmp_path, 3, term=3, index=7, ends_with=TWO)]
    assert f"is not recorded. Give its next address with -peer={IDS[1]}=" in recover("-yes", *paths)[2]
    assert "Another server has the last address" in recover("-yes", f"-peer={IDS[1]}=10.0.0.3:8300", *paths)[2]
    recover("-yes", f"-peer={IDS[1]}=10.0.0.9:8300", *paths)
    assert requested_addresses(paths[0]) == ["10.0.0.9:8300", "10.0.0.3:8300"]


def test_copied_directory_is_rejected(tmp_path):
    paths = [server(tmp_path / name, 1, term=3, index=9) for name in ("a", "b")]
    code, _, err = recover("-yes", *paths)
    assert code == 1
    assert (
        err == "Two of these directories have the same node ID, so one is a copy. Specify only the one that ran last\n"
    )


def test_non_server_or_locked_directory_is_rejected(tmp_path):
    code, _, err = recover(str(tmp_path))
    assert (code, err) == (
        1, f"Error reading a data directory: {tmp_path} is not a server's data directory. "
        "Pass the directories of stopped servers\n"
    )  # fmt: skip
    path = server(tmp_path, 1, term=3, index=9)
    unlock = real_env().files.lock(f"{path}/agent.lock")
    try:
        assert f"data_dir {path} is in use by another agent" in recover(path)[2]
    finally:
        unlock()
    assert recover()[2].startswith("Missing DATA_DIR argument")


@pytest.mark.parametrize(
    ("peer", "text"),
    [
        (
            "s2=10.0.0.2:8300",
            f"-peer s2 is not a server according to these directories. Known servers: {IDS[0]}, {IDS[1]}",
        ),
        (f"{IDS[1]}=10.0.0.2", '"10.0.0.2" is not of the form IP:port'),
    ],
)
def test_mistyped_peer_is_rejected(tmp_path, peer, text):
    path = server(tmp_path, 1, term=3, index=9)
    code, _, err = recover("-yes", f"-peer={peer}", path)
    assert code == 1
    assert text in err
    assert not (Path(path) / "raft" / "peers.json").exists()
