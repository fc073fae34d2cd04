"""The key of Connect's CA in archives of `snapshot save`, and an external CA from files, by the command line."""

import gzip
import io
import json
import os
import tarfile

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.ops.cluster.recovery import sealed_ca
from pyconsul_agent.structs.connect_ca import SEALED_CA_STATE_ID
from pyconsul_agent.sync import Agent
from tests.support.certificates import Authority, p256_key, private

EXTERNAL = Authority("Example CA", make_key=p256_key)


@pytest.fixture
def agent(tmp_path, monkeypatch):
    """With an external CA, whose key is in the configuration as well as in the provider's state."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "root.pem").write_text(EXTERNAL.pem)
    (tmp_path / "key.pem").write_text(private(EXTERNAL.key))
    files = {"root_cert_file": "root.pem", "private_key_file": "key.pem"}
    with Agent(connect={"enabled": True, "ca_config": files}) as running:
        assert active(running)[1] == EXTERNAL.pem
        yield running


def run(agent, line):
    err = io.StringIO()
    code = main(line.split(), out=io.StringIO(), err=err, stdin=io.BytesIO(), environ=agent.env, make_env=real_env)
    return code, err.getvalue()


def active(agent):
    roots = agent.send("GET", "/v1/connect/ca/roots").json()
    return roots["TrustDomain"], next(root["RootCert"] for root in roots["Roots"] if root["Active"])


def rotate_root(agent):
    other = Authority("Next CA", make_key=p256_key)
    config = {"Provider": "consul", "Config": {"PrivateKey": private(other.key), "RootCert": other.pem}}
    assert agent.send("PUT", "/v1/connect/ca/configuration", json.dumps(config).encode()).status == 200
    assert active(agent)[1] == other.pem


@pytest.mark.gate
@pytest.mark.parametrize("line", ["save a.snap", "save -ca-in-clear a.snap", "agent -interval=0"])
def test_snapshot_file_alone_restores_the_ca(agent, tmp_path, line):
    before = active(agent)
    agent.send("PUT", "/v1/kv/note", SEALED_CA_STATE_ID.encode())  # user data never looks like an encrypted CA
    assert run(agent, f"snapshot {line}") == (0, "")
    (archive,) = set(tmp_path.iterdir()) - set(tmp_path.glob("*.pem"))
    rotate_root(agent)
    assert agent.send("PUT", "/v1/snapshot", archive.read_bytes()).status == 200
    assert active(agent) == before


@pytest.mark.gate
def test_restore_without_the_ca_key_changes_nothing(agent, tmp_path):
    before = active(agent)
    agent.send("PUT", "/v1/kv/color", b"saved")
    code, notice = run(agent, "snapshot save -ca-key-file=safe.key a.snap")
    assert (code, notice.startswith("Created safe.key: ")) == (0, True)
    os.utime(tmp_path / "safe.key", (0, 0))
    assert run(agent, "snapshot save -ca-key-file=safe.key b.snap") == (0, "")
    modified = [(tmp_path / name).stat().st_mtime_ns for name in ("a.snap", "safe.key", "b.snap")]
    assert modified == sorted(modified), "retention by age keeps the key, and the newest file is the archive"
    assert b"PRIVATE KEY" not in gzip.decompress((tmp_path / "a.snap").read_bytes())
    assert (tmp_path / "safe.key").stat().st_mode & 0o777 == 0o600
    agent.send("PUT", "/v1/kv/color", b"later")

    code, output = run(agent, "snapshot restore a.snap")
    assert (code, "-skip-encrypted-ca" in output) == (1, True)
    response = agent.send("PUT", "/v1/snapshot", (tmp_path / "a.snap").read_bytes())
    assert (response.status, b"-skip-encrypted-ca" in response.body) == (500, True)
    assert (active(agent), agent.send("GET", "/v1/kv/color?raw").body) == (before, b"later")

    assert run(agent, "snapshot restore -skip-encrypted-ca -ca-key-file=safe.key a.snap")[0] == 1
    assert run(agent, "snapshot restore -skip-encrypted-ca a.snap") == (0, "")
    domain, root = active(agent)
    assert domain == before[0] and root != before[1]
    assert agent.send("GET", "/v1/kv/color?raw").body == b"saved"
    assert agent.send("GET", "/v1/agent/connect/ca/leaf/web").status == 200

    (tmp_path / "other.key").write_bytes(sealed_ca.new_key_text())
    for name, reason in (("other.key", "another key"), ("none.key", "no such file"), ("key.pem", "32 bytes")):
        code, output = run(agent, f"snapshot restore -ca-key-file={name} a.snap")
        assert (code, reason in output, active(agent)) == (1, True, (domain, root)), output
        assert "-skip-encrypted-ca" in output

    assert run(agent, "snapshot restore -ca-key-file=safe.key a.snap") == (0, "")
    assert active(agent) == before
    assert agent.send("GET", "/v1/agent/connect/ca/leaf/db").status == 200


def test_unused_key_file_is_rejected(agent, tmp_path):
    flags = "-ca-in-clear -ca-key-file=a.key"
    for line in (f"snapshot save {flags} a.snap", f"snapshot agent {flags} -interval=0"):
        assert run(agent, line) == (1, "-ca-in-clear cannot be used with -ca-key-file\n")
    assert not list(tmp_path.glob("*.snap*"))


def test_scheduled_archives_are_sealed_or_not_written(agent, tmp_path):
    before = active(agent)
    assert run(agent, "snapshot agent -interval=0 -ca-key-file=no/folder")[0] == 1
    assert not list(tmp_path.glob("*.snap*"))
    assert run(agent, "snapshot agent -interval=0 -ca-key-file=consul-ca.key")[0] == 0
    (archive,) = tmp_path.glob("*.snap*")
    assert b"PRIVATE KEY" not in gzip.decompress(archive.read_bytes())
    assert (run(agent, f"snapshot restore {archive}"), active(agent)) == ((0, ""), before)


@pytest.mark.parametrize("piece_bytes", [7, 16384])
def test_sealed_archive_round_trips(agent, tmp_path, monkeypatch, piece_bytes):
    def state(data):
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            return archive.extractfile("state.bin").read()

    monkeypatch.setattr(sealed_ca, "PIECE_BYTES", piece_bytes)
    assert run(agent, "snapshot save -ca-in-clear clear.snap") == (0, "")
    with open("clear.snap", "rb") as clear, open("sealed.snap", "w+b") as sealed_file:
        sealed_file.writelines(sealed_ca.ArchivedCA(clear).encrypted_archive(bytes(32)))
        decrypted_state = state(b"".join(sealed_ca.ArchivedCA(sealed_file).decrypted_archive(bytes(32))))
    assert decrypted_state == state((tmp_path / "clear.snap").read_bytes())
    assert b"PRIVATE KEY" in decrypted_state


def test_set_config_uploads_key_pair_and_rejects_mismatch(agent, tmp_path):
    other = Authority("Next CA", make_key=p256_key)
    (tmp_path / "ca.json").write_text('{"Provider": "consul"}', "utf-8-sig")
    (tmp_path / "root.pem").write_text(other.pem, "utf-16", newline="\r\n")
    line = "connect ca set-config -config-file=ca.json -root-cert-file=root.pem -private-key-file=key.pem"
    assert "key does not match the root" in run(agent, line)[1]
    (tmp_path / "key.pem").write_text(private(other.key))
    code, err = run(agent, line)
    assert (code, active(agent)[1]) == (0, other.pem)
    assert "this change rotated the CA's root from" in err


def test_set_config_merges_flags_into_snake_case_file(agent, tmp_path):
    (tmp_path / "ca.json").write_text('{"provider": "consul", "config": {"leaf_cert_ttl": "5h", "root_cert": ""}}')
    line = "connect ca set-config -config-file=ca.json -root-cert-file=root.pem -private-key-file=key.pem"
    assert (run(agent, line), active(agent)[1]) == ((0, ""), EXTERNAL.pem)
    assert agent.send("GET", "/v1/connect/ca/configuration").json()["Config"]["leaf_cert_ttl"] == "5h"
