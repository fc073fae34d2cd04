"""`migrate check` on recorded snapshots of Consul."""

import subprocess
import sys
from pathlib import Path

import pytest

VECTORS = Path(__file__).resolve().parents[3] / "conformance" / "vectors"


def check(snapshot, *paths):
    words = [sys.executable, "-m", "pyconsul_agent", "migrate", "check", f"-snapshot={VECTORS / snapshot}", *paths]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.gate
def test_migration_blockers_are_listed(tmp_path):
    (tmp_path / "agent.hcl").write_text('data_dir = "data"\nno_such_key = true')
    code, text = check("1.16/routes.snap", str(tmp_path))
    assert code == 2
    assert "no_such_key" in text


@pytest.mark.gate
def test_gateways_routes_peers_and_jwts_do_not_block():
    code, text = check("1.16/routes.snap")
    assert code == 0 and "JWT requirements apply even if the default policy is allow" in text


@pytest.mark.gate
def test_plain_cluster_passes_and_invalid_snapshot_fails():
    assert check("raft/snapB.snap")[0] == 0
    code, text = check("1.16/README.md")
    assert (code, text.partition(":")[0]) == (1, "Error reading snapshot")


@pytest.mark.gate
def test_data_dir_flag_is_accepted_and_missing_file_fails(tmp_path):
    (tmp_path / "agent.hcl").write_bytes(
        b'\xef\xbb\xbfbind_addr = "127.0.0.1"\r\nxds { update_max_per_second = 5 }\r\n'
    )
    code, text = check("raft/snapB.snap", str(tmp_path))
    assert code == 0 and "xds" in text
    assert check("raft/snapB.snap", str(tmp_path / "none"))[0] == 1


@pytest.mark.gate
def test_service_defined_only_in_config_file_is_checked_for_blockers(tmp_path):
    sidecar = 'connect { sidecar_service { proxy { config { envoy_bootstrap_json_tpl = "{}" } } } }'
    (tmp_path / "web.hcl").write_text(f'bind_addr = "127.0.0.1"\nservice {{\nname = "web"\nport = 80\n{sidecar}\n}}')
    code, text = check("raft/snapB.snap", str(tmp_path))
    assert code == 2 and "envoy_bootstrap_json_tpl: `connect envoy` refuses it (web)" in text


@pytest.mark.heavy
def test_way_back_lists_what_that_version_of_consul_would_lose():
    assert check("1.16/routes.snap", "-to-consul=1.16.4") == (0, "Nothing found that would stop working.\n")
    code, text = check("1.16/routes.snap", "-to-consul=1.10.11")
    assert code == 2 and "Consul 1.10.11 cannot store config entry kind api-gateway (api-gateway/" in text
    assert check("1.16/routes.snap", "-to-consul=old") == (
        1,
        "-to-consul must be a version of Consul, such as 1.16.4\n",
    )
