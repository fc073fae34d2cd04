"""`snapshot agent`: what is saved, kept and removed, and when an archive is restored."""

import io
import json

import pytest

from pyconsul_agent.cli.commands.snapshot_agent import archive_name, list_archives
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.structs.acl_builtin import MANAGEMENT_POLICY
from tests.unit.cli.snapshot_support import SNAP_B, server

ARCHIVE = SNAP_B.read_bytes()


class Cluster:
    """Its HTTP side: with or without keys and services, at an index; what is restored is kept."""

    def __init__(self, *, keys=(), services=("consul",), index=5, status=200, token=None):
        self.keys, self.services, self.index, self.status = keys, services, index, status
        self.token = token
        self.restored = []

    def __call__(self, method, path, body, headers):
        index = {"X-Consul-Index": str(self.index)}
        if method == "PUT":
            self.restored.append(body)
            return 200, {}, b"", False
        if path.startswith("/v1/snapshot"):
            return self.status, index, ARCHIVE if self.status == 200 else b"No cluster leader", False
        if path.startswith("/v1/acl/"):
            return (200 if self.token else 401), {}, json.dumps(self.token).encode(), False
        if path.startswith("/v1/kv/"):
            return 200, index, json.dumps(self.keys).encode(), False
        return 200, index, json.dumps({name: [] for name in self.services}).encode(), False


def run(cluster, folder, *flags):
    out, err = io.StringIO(), io.StringIO()
    with server(cluster) as address:
        code = main(
            ["snapshot", "agent", "-interval=0", f"-local-path={folder}", *flags], out=out, err=err,
            stdin=io.BytesIO(), environ={"CONSUL_HTTP_ADDR": address}, make_env=real_env,
        )  # fmt: skip
    return code, out.getvalue(), err.getvalue()


def test_archive_names_sort_by_time():
    assert archive_name(0) == "consul-19700101T000000Z.snap"
    assert archive_name(999_999_999) < archive_name(1_000_000_000)


def test_retention_keeps_newest_and_ignores_other_files(tmp_path):
    for second in range(5):
        (tmp_path / archive_name(second)).write_bytes(b"old")
    (tmp_path / "mine.snap").write_bytes(b"mine")
    assert run(Cluster(), tmp_path, "-retain=3")[0] == 0
    left = list_archives(str(tmp_path))
    assert [path.rpartition("/")[2] for path in left[:2]] == [archive_name(3), archive_name(4)]
    assert len(left) == 3
    with open(left[2], "rb") as file:
        assert file.read() == ARCHIVE
    assert (tmp_path / "mine.snap").exists()


def test_failed_save_deletes_nothing(tmp_path):
    for second in range(3):
        (tmp_path / archive_name(second)).write_bytes(b"old")
    code, _, err = run(Cluster(status=500), tmp_path, "-retain=1")
    assert code == 1
    assert "No cluster leader" in err
    assert len(list_archives(str(tmp_path))) == 3


def test_new_cluster_restores_newest_valid_archive(tmp_path):
    (tmp_path / archive_name(1)).write_bytes(b"older")
    (tmp_path / archive_name(2)).write_bytes(ARCHIVE)
    (tmp_path / archive_name(3)).write_bytes(ARCHIVE[:200])
    cluster = Cluster()
    code, out, err = run(cluster, tmp_path, "-restore")
    assert code == 0
    assert cluster.restored == [ARCHIVE]
    assert f"{archive_name(3)} cannot be read" in err
    assert f"restoring {tmp_path}/{archive_name(2)}" in out


@pytest.mark.parametrize(
    "cluster", [Cluster(keys=("a",)), Cluster(services=("consul", "web")), Cluster(index=1_000_000)]
)
def test_restore_is_skipped_if_cluster_has_data(tmp_path, cluster):
    (tmp_path / archive_name(2)).write_bytes(ARCHIVE)
    code, out, _ = run(cluster, tmp_path, "-restore")
    assert (code, cluster.restored) == (0, [])
    assert "The cluster already has data, so nothing is restored" in out


@pytest.mark.parametrize(
    ("flags", "text"), [(("-retain=0",), "-retain must be at least 1"), (("x",), "Too many arguments")]
)
def test_invalid_arguments_are_rejected(tmp_path, flags, text):
    code, _, err = run(Cluster(), tmp_path, *flags)
    assert code == 1
    assert text in err


def test_missing_local_path_prints_not_a_directory_error(tmp_path):
    assert run(Cluster(), tmp_path / "none")[2] == f"-local-path {tmp_path / 'none'} is not a directory\n"


@pytest.mark.parametrize(("policy", "restored"), [("another", []), (MANAGEMENT_POLICY.id, [ARCHIVE])])
def test_emptiness_check_requires_management_token(tmp_path, policy, restored):
    (tmp_path / archive_name(2)).write_bytes(ARCHIVE)
    cluster = Cluster(token={"Policies": [{"ID": policy}]})
    code, _, err = run(cluster, tmp_path, "-restore")
    assert (code, cluster.restored) == (0, restored)
    assert ("without global-management" in err) == (not restored)


def test_new_archive_sorts_last_despite_slow_clock(tmp_path):
    for name in ("consul-29990101T000000Z.snap", "consul-99999999T999999Z.snap"):
        (tmp_path / name).write_bytes(b"old")
    code, _, err = run(Cluster(), tmp_path, "-retain=1")
    assert code == 0
    assert "The clock is behind consul-29990101T000000Z.snap" in err
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {
        "consul-29990101T000001Z.snap": ARCHIVE,
        "consul-99999999T999999Z.snap": b"old",
    }


def test_restore_waits_for_agent_to_listen(tmp_path, monkeypatch):
    def refused(*_):
        raise APIError("connection refused")

    monkeypatch.setattr(API, "reply", refused)
    monkeypatch.setattr("time.sleep", lambda _: monkeypatch.undo())
    (tmp_path / archive_name(2)).write_bytes(ARCHIVE)
    cluster = Cluster()
    assert (run(cluster, tmp_path, "-restore")[0], cluster.restored) == (0, [ARCHIVE])


def test_negative_interval_is_rejected(tmp_path):
    """It would save without a pause, and so replace all archives within seconds."""
    assert run(Cluster(), tmp_path / "none", "-interval=-1h") == (1, "", "-interval must not be negative\n")


@pytest.mark.parametrize(("backup", "is_enrolled"), [("s1:/old.backup", True), ("s1:/old.snap", False)])
def test_restore_warns_about_revoked_join_tokens_only_for_enrolled_cluster(tmp_path, backup, is_enrolled):
    def cluster(method, *request):
        return (200, {"X-Pyconsul-Backup": backup}, b"", False) if method == "PUT" else Cluster()(method, *request)

    (tmp_path / archive_name(2)).write_bytes(ARCHIVE)
    code, out, _ = run(cluster, tmp_path, "-restore")
    assert (code, "check its join tokens" in out) == (0, is_enrolled)
    assert "That backup lacks any writes" in out
