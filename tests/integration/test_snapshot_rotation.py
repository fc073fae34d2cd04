"""`snapshot agent` keeps the last archive of a lost state out of its rotation, and no other."""

import io

import pytest

from pyconsul_agent.cli.commands.snapshot_agent import KEPT_SUFFIX, archive_name, list_archives
from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.sync import Agent

SAME_MACHINE = {"node_id": "6f1b3c1e-0000-4000-8000-000000000001", "node_name": "s1"}


def save(agent, directory, *flags):
    """Run the command once, and return its error output."""
    err = io.StringIO()
    arguments = ["snapshot", "agent", "-interval=0", "-retain=2", f"-local-path={directory}", *flags]
    code = main(arguments, out=io.StringIO(), err=err, stdin=io.BytesIO(), environ=agent.env, make_env=real_env)
    assert code == 0, err.getvalue()
    return err.getvalue()


def download(agent):
    return agent.send("GET", "/v1/snapshot").body


def write_keys(agent, prefix, count):
    for number in range(count):
        agent.send("PUT", f"/v1/kv/{prefix}/{number}", b"value")


def kept(directory):
    return [path.read_bytes() for path in directory.glob(f"*{KEPT_SUFFIX}")]


@pytest.fixture
def directory(tmp_path):
    """A directory with a damaged archive from the future, so that archives saved in one second get different names."""
    (tmp_path / archive_name(2**32)).write_bytes(b"damaged")
    return tmp_path


@pytest.mark.parametrize("identity", [{}, SAME_MACHINE], ids=["new ID", "same ID"])
@pytest.mark.parametrize("writes", [0, 60], ids=["behind", "past the old index"])
def test_last_archive_of_a_lost_cluster_is_kept(directory, identity, writes):
    with Agent(**identity) as old:
        write_keys(old, "precious", 20)
        save(old, directory)
    last_archive = max(directory.iterdir()).read_bytes()
    with Agent(**identity) as new:
        write_keys(new, "other", writes)
        assert ["may have lost data" in save(new, directory) for _ in range(4)] == [True, False, False, False]
    assert (kept(directory), len(list_archives(str(directory)))) == ([last_archive], 2)


def test_archive_is_kept_although_the_run_after_the_loss_was_interrupted(tmp_path):
    with Agent() as old:
        write_keys(old, "precious", 20)
        (tmp_path / archive_name(1)).write_bytes(last_archive := download(old))
    (tmp_path / archive_name(2)).write_bytes(b"damaged")
    with Agent() as new:
        (tmp_path / archive_name(3)).write_bytes(download(new))
        save(new, tmp_path, "-retain=1")
    assert (kept(tmp_path), len(list_archives(str(tmp_path)))) == ([last_archive], 1)


def test_ordinary_writes_and_a_restore_of_the_newest_archive_keep_nothing(directory):
    with Agent(connect={"enabled": True}) as agent:
        for round_number in range(3):
            agent.send("DELETE", "/v1/kv/?recurse")
            write_keys(agent, "app", 20)
            agent.send("PUT", "/v1/session/create", b'{"Checks": []}')
            agent.send("PUT", "/v1/catalog/deregister", b'{"Node": "db"}')
            service = b'{"Node": "db", "Address": "10.0.0.9", "Service": {"Service": "db%d"}}' % round_number
            assert agent.send("PUT", "/v1/catalog/register", service).status == 200
            save(agent, directory)
    with Agent(connect={"enabled": True}) as restored:
        save(restored, directory, "-restore")
        save(restored, directory)
        assert restored.send("GET", "/v1/kv/app/19").status == 200
    assert (kept(directory), len(list_archives(str(directory)))) == ([], 2)


def test_encrypting_the_ca_or_ceasing_to_is_no_loss(directory, tmp_path_factory):
    encrypted = [f"-ca-key-file={tmp_path_factory.mktemp('keys') / 'ca.key'}"]
    with Agent(connect={"enabled": True}) as agent:
        assert agent.send("GET", "/v1/agent/connect/ca/leaf/web").status == 200
        for flags in (encrypted, [], encrypted):
            assert "may have lost data" not in save(agent, directory, *flags)
    assert (kept(directory), len(list_archives(str(directory)))) == ([], 2)


def test_rotation_needs_no_temporary_directory(directory, monkeypatch):
    with Agent() as agent:
        monkeypatch.setattr("tempfile.tempdir", str(directory / "missing"))  # as with a read-only root
        for _ in range(3):
            assert "Error" not in save(agent, directory)
    assert len(list_archives(str(directory))) == 2
