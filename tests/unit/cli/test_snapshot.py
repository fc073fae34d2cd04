"""`consul snapshot`: the recorded runs, files that are whole or not there, and archives of Consul itself."""

import json
import os
import stat

import pytest

from pyconsul_agent.cli.commands import snapshot
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.raft import Configuration, Server, SnapshotMeta
from pyconsul_agent.wire.msgpack import pack
from pyconsul_agent.wire.snapshot import write_archive
from pyconsul_agent.wire.snapshot_records import RECORD_TYPE_NAMES, count_records
from tests.unit.cli.golden_support import CLOSED, assert_same, case, recorded_error, recorded_runs, replay
from tests.unit.cli.snapshot_support import SNAP_B, VECTORS, server

KINDS = {name: kind for kind, name in RECORD_TYPE_NAMES.items()}


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def make_state_stream(stats):
    """A state stream with these sums and counts."""
    header = pack({"LastIndex": 1})
    parts, first = [header], len(header)
    for row in stats:
        sizes = [row["Sum"] // row["Count"]] * row["Count"]
        sizes[-1] += row["Sum"] - sum(sizes)
        sizes[0] -= first
        first = 0
        for size in sizes:
            parts.append(bytes([KINDS[row["Name"]]]) + record(size - 1))
    return b"".join(parts)


def record(size):
    """A msgpack value of exactly that many bytes."""
    for length in range(max(size - 6, 0), size):
        if len(pack(b"x" * length)) == size:
            return pack(b"x" * length)
    return pack([b"x" * 31, b"y" * (size - 34)])


def make_archive(text, stats):
    """The archive that a recorded `snapshot inspect` told of."""
    state = make_state_stream(stats)
    words = dict(line.split() for line in text.split("\n\n")[0].splitlines())
    server_row = Server(id="a", address="127.0.0.1:8300")
    meta = SnapshotMeta(
        id=words["ID"], index=int(words["Index"]), term=int(words["Term"]), size=len(state),
        configuration=Configuration(servers=(server_row,)), configuration_index=1,
    )  # fmt: skip
    return b"".join(write_archive(meta, [state], 1))


INSPECTIONS = ("snapshot-inspect", "snapshot-inspect-json", "snapshot-inspect-kv")


@pytest.mark.parametrize("name", INSPECTIONS)
def test_inspect_output_matches_recording(name, here):
    stats = json.loads(case("snapshot", "snapshot-inspect-json")["stdout"])["Stats"]
    (here / "s.snap").write_bytes(make_archive(case("snapshot", "snapshot-inspect")["stdout"], stats))
    run = case("snapshot", name)
    assert_same(run, replay(run, CLOSED), CLOSED)


def test_every_snapshot_recording_is_covered():
    replayed = {*INSPECTIONS, *SAVES, *RESTORES, "snapshot-save-none", "snapshot-restore-missing"}
    # Sizes of ACL rows in KB do not tell their bytes; its types and layout are those of the other inspection.
    assert replayed | {"acl-snapshot-inspect"} == {p.id for p in recorded_runs("snapshot")}


@pytest.mark.parametrize("name", ["snapshot-save-none", "snapshot-restore-missing"])
def test_usage_errors_match_recording(name, here):
    run = case("snapshot", name)
    assert_same(run, replay(run, CLOSED), CLOSED)


SAVES = {
    "snapshot-save": 169, "acl-snapshot-save": 62, "snapshot-save-agent-default-token": 62, "denied-snapshot-save": 0,
}  # fmt: skip
RESTORES = {"snapshot-restore-bad"}


@pytest.mark.parametrize("name", SAVES)
def test_save_writes_archive(name, here):
    run, index = case("snapshot", name), SAVES[name]

    def answer(method, path, body, headers):
        assert (method, path) == ("GET", "/v1/snapshot")
        assert headers.get("X-Consul-Token") == run.get("env", {}).get("CONSUL_HTTP_TOKEN")
        if not index:
            status, text = recorded_error("snapshot", name)
            return status, {}, text, False
        return 200, {"X-Consul-Index": str(index)}, SNAP_B.read_bytes(), False

    with server(answer) as address:
        assert_same(run, replay(run, address), address)
    if index:
        (saved_file,) = here.iterdir()
        assert saved_file.name == run["argv"][-1]
        assert saved_file.read_bytes() == SNAP_B.read_bytes()
        assert stat.S_IMODE(saved_file.stat().st_mode) == 0o600
    else:
        assert not list(here.iterdir())


def test_restore_of_bad_archive_shows_server_error(here):
    (here / "bad.snap").write_bytes(b"garbage")
    run = case("snapshot", "snapshot-restore-bad")

    def answer(method, path, body, headers):
        assert (method, path, body) == ("PUT", "/v1/snapshot", b"garbage")
        return 500, {}, b"failed to decompress snapshot: unexpected EOF", False

    with server(answer) as address:
        assert_same(run, replay(run, address), address)


def test_restore_sends_the_file_and_the_flags(here):
    (here / "s.snap").write_bytes(SNAP_B.read_bytes())
    requests = []

    def answer(method, path, body, headers):
        requests.append((method, path, body))
        return 200, {}, b"", False

    with server(answer) as address:
        run = {"argv": ["consul", "snapshot", "restore", "-datacenter=dc2", "s.snap"]}
        assert replay(run, address) == (0, "Restored snapshot\n", "")
    assert requests == [("PUT", "/v1/snapshot?dc=dc2", SNAP_B.read_bytes())]


def test_damaged_download_does_not_replace_existing_archive(here):
    intact = SNAP_B.read_bytes()
    (here / "s.snap").write_bytes(b"the old one")
    run = {"argv": ["consul", "snapshot", "save", "-stale", "s.snap"]}
    damaged = intact[:1000] + bytes([intact[1000] ^ 1]) + intact[1001:]
    for data, cut, words in (
        (intact[:1000], True, "Error writing unverified snapshot file: unexpected EOF"),
        (intact[:1000], False, "Error verifying snapshot file: failed to read snapshot file: "),
        (damaged, False, "Error verifying snapshot file: "),
        (b"", False, "Error verifying snapshot file: failed to decompress snapshot: EOF"),
    ):
        with server(lambda *_, data=data, cut=cut: (200, {"X-Consul-Index": "5"}, data, cut)) as address:
            code, out, err = replay(run, address)
        assert (code, out) == (1, "")
        assert err.startswith(words), err
        assert [path.name for path in here.iterdir()] == ["s.snap"]
    assert (here / "s.snap").read_bytes() == b"the old one"


@pytest.mark.parametrize("damage", [lambda file: os.ftruncate(file, 1000), lambda file: os.pwrite(file, b"lost", 1000)])
def test_file_that_the_disk_has_damaged_does_not_replace_existing_archive(here, monkeypatch, damage):
    (here / "s.snap").write_bytes(b"the old one")
    monkeypatch.setattr(snapshot, "fsync", damage)
    with server(lambda *_: (200, {"X-Consul-Index": "5"}, SNAP_B.read_bytes(), False)) as address:
        code, out, err = replay({"argv": ["consul", "snapshot", "save", "s.snap"]}, address)
    assert (code, out) == (1, "")
    assert err.startswith("Error verifying snapshot file: s.snap.unverified differs from the archive"), err
    assert {path.name: path.read_bytes() for path in here.iterdir()} == {"s.snap": b"the old one"}


def test_save_to_unwritable_path_exits_1_naming_file(here):
    with server(lambda *_: (200, {}, b"", False)) as address:
        run = {"argv": ["consul", "snapshot", "save", "nowhere/s.snap"]}
        text = "Error writing unverified snapshot file: open nowhere/s.snap.unverified: no such file or directory\n"
        assert replay(run, address) == (1, "", text)


def test_extra_file_argument_is_rejected(here):
    run = {"argv": ["consul", "snapshot", "inspect", "a", "b"]}
    assert replay(run, CLOSED) == (1, "", "Too many arguments (expected 1, got 2)\n")


@pytest.mark.parametrize("name", ["snapA", "snapB", "snap_case_rename"])
def test_inspect_accounts_for_all_bytes_of_consul_archives(name, here):
    decoded = json.loads((VECTORS / f"{name}.decoded.json").read_text())
    run = {"argv": ["consul", "snapshot", "inspect", "-format=json", os.fspath(VECTORS / f"{name}.snap")]}
    code, out, err = replay(run, CLOSED)
    report = json.loads(out)
    assert (code, err) == (0, "")
    assert report["TotalSize"] == report["Meta"]["Size"] == sum(row["Sum"] for row in report["Stats"])
    assert sum(row["Count"] for row in report["Stats"]) == len(decoded["records"])


def test_keys_are_grouped_by_prefix_and_filtered(here):
    run = {"argv": ["consul", "snapshot", "inspect", "-kvdetails", "-kvdepth=1", "-kvfilter=t",
                    os.fspath(VECTORS / "snapA.snap")]}  # fmt: skip
    _, out, _ = replay(run, CLOSED)
    assert out.split("\n\n")[2] == (
        " Key Name      Count      Size\n ----          ----       ----\n tx            2          149B\n"
        " ----          ----       ----\n Total                    149B\n"
    )


def test_truncated_record_is_error():
    for stream in (b"", b"\x81", pack({"LastIndex": 1}) + b"\x02", pack({"LastIndex": 1}) + b"\x02\x81\xa3Key"):
        with pytest.raises(DecodeError):
            count_records([stream])
