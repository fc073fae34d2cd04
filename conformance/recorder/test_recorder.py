"""`scripts/record` reproduces the stored recordings from a real Consul, and refuses every other program."""

import json
import shutil
import subprocess
import sys

import pytest

from conformance.recorder import dns_scenarios, http_scenarios
from conformance.recorder.main import UsageError, find_consul, parse, select
from conformance.recorder.recording import CannotRecord, format_json
from conformance.recordings import GOLDEN
from tests.support.processes import ROOT


def record(consul, *arguments):
    """Run the command, and return its exit code and its output."""
    command = [sys.executable, ROOT / "scripts/record", *arguments, "--consul", consul]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900)
    return done.returncode, done.stdout


def copy(name, destination):
    """Copy one stored recording, so that no test can change the original."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    return shutil.copy(GOLDEN / name, destination)


@pytest.fixture
def consul(real_116, own_network):
    return real_116[0]


@pytest.mark.parametrize(
    ("arguments", "version", "message"),
    [
        (["http"], "1.10.11", "is Consul 1.10.11, but the recordings need Consul 1.16.4"),
        (["dns", "nothing"], "1.16.4", "no dns scenario matches nothing. The scenarios are: addr-names, "),
        (["acl", "nothing"], "1.16.4", "no acl scenario matches nothing. The scenarios are: allow, deny."),
        (["cli", "--golden", "nowhere"], "1.16.4", "nowhere has no cli scenarios"),
    ],
)
def test_unknown_version_or_scenario_is_rejected(arguments, version, message):
    with pytest.raises(UsageError, match=message):
        select(parse([*arguments, "--consul", "consul"]), version)


def test_script_posing_as_consul_is_rejected(tmp_path):
    script = tmp_path / "consul"
    script.write_text("#!/bin/sh\necho Consul v1.16.4\n")
    script.chmod(0o755)
    with pytest.raises(UsageError, match="not of pyconsul or a script"):
        find_consul(str(script))


def test_cloud_auto_join_scenario_is_rejected_before_start(tmp_path):
    (tmp_path / "cases").mkdir()
    (tmp_path / "cases/cloud.json").write_text('{"config": {"retry_join": ["provider=none"]}, "steps": []}')
    with pytest.raises(CannotRecord, match="cloud auto-join"):
        dns_scenarios.record(tmp_path, "cloud", str(tmp_path / "no-consul"))


@pytest.mark.parametrize(
    ("name", "width"),
    [("http/transcripts/kv/basic.json", http_scenarios.WIDTH), ("dns/cases/zone-apex.json", dns_scenarios.WIDTH)],
)
def test_new_recordings_match_stored_layout(name, width):
    stored_text = (GOLDEN / name).read_text()
    assert format_json(json.loads(stored_text), width) + "\n" == stored_text


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("http", ["kv/cas", "status/basic", "acl/bootstrap"]),
        ("dns", ["zone-apex", "addr-names", "node-lookup"]),
        ("cli", ["version", "keygen", "validate", "tls"]),
        ("acl", ["allow"]),
    ],
)
def test_recording_is_idempotent(kind, names, consul):
    code, output = record(consul, kind, *names, "--check")
    lines = [line for line in output.splitlines() if not line.startswith("    skipped ")]
    expected = [*(f"{kind} {name}: unchanged" for name in names), f"Consul 1.16.4: {len(names)} unchanged"]
    assert (code, lines) == (0, expected)


def renew(consul, golden, kind, name, path):
    """Assert that a check fails without writing, that recording fixes the file, and that it then stays as it is."""
    arguments = kind, name, "--golden", golden
    before = path.read_bytes() if path.exists() else None
    code, output = record(consul, *arguments, "--check")
    assert (code, output.splitlines()[0]) == (1, f"{kind} {name}: different"), output
    assert (path.read_bytes() if path.exists() else None) == before

    code, output = record(consul, *arguments)
    assert (code, output.splitlines()[0]) == (0, f"{kind} {name}: written"), output
    content = path.read_bytes()
    assert record(consul, *arguments) == (0, f"{kind} {name}: unchanged\nConsul 1.16.4: 1 unchanged\n")
    assert path.read_bytes() == content
    return json.loads(content)


@pytest.mark.long
def test_http_transcript_matches_stored_one(consul, tmp_path):
    name = "http/scenarios/kv/cas.json"
    copy(name, tmp_path / name)
    transcript = "http/transcripts/kv/cas.json"
    new = renew(consul, tmp_path, "http", "kv/cas", tmp_path / transcript)
    stored_transcript = json.loads((GOLDEN / transcript).read_text())
    assert [(step["request"], step["status"]) for step in new["steps"]] == [
        (step["request"], step["status"]) for step in stored_transcript["steps"]
    ]


@pytest.mark.long
def test_dns_results_match_stored_ones(consul, tmp_path):
    name = "dns/cases/addr-names.json"
    path = copy(name, tmp_path / name)
    case = json.loads(path.read_text())
    for step in case["steps"]:
        step.pop("expect", None)
    path.write_text(json.dumps(case))
    assert renew(consul, tmp_path, "dns", "addr-names", path) == json.loads((GOLDEN / name).read_text())


@pytest.mark.long
def test_cli_recordings_omit_help_text(consul, tmp_path):
    path = tmp_path / "cli/kv.json"
    path.parent.mkdir(parents=True)
    runs = [
        {"name": "usage", "setup": "none", "argv": ["consul", "kv"]},
        {"name": "put", "setup": "cluster", "argv": ["consul", "kv", "put", "color", "blue"]},
        {"name": "get", "setup": "cluster", "argv": ["consul", "kv", "get", "color"]},
    ]
    path.write_text(json.dumps(runs))
    assert [(run["exit"], run["stdout"], run["stderr"]) for run in renew(consul, tmp_path, "cli", "kv", path)] == [
        (1, "", "Usage: consul kv <subcommand> [options] [args]\n{{USAGE}}\n"),
        (0, "Success! Data written to: color\n", ""),
        (0, "blue\n", ""),
    ]


@pytest.mark.long
def test_recorder_lists_unrecorded_scenario_and_records_the_rest(consul, tmp_path):
    for name in ("flags.json", "keygen.json"):
        copy(f"cli/{name}", tmp_path / "cli" / name)
    code, output = record(consul, "cli", "--golden", tmp_path)
    assert code == 1
    assert output.startswith("cli flags: not recorded\n    it is a table of the flags")
    assert output.endswith("cli keygen: unchanged\nConsul 1.16.4: 1 not recorded, 1 unchanged\n")
