"""The container image's own files."""

import asyncio
import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from scripts.lib.example.backend import IMAGE_CONFIG
from tests.support.docker_engine import fake_engine
from tests.support.loops import run_async

ROOT = Path(__file__).resolve().parents[3]


def test_image_scripts_use_portable_interpreter():
    """The environment's: python:3.15-slim, for one, has no /usr/bin/python3."""
    dockerfile = (ROOT / "Dockerfile").read_text()
    python = "/opt/pyconsul/bin/python3"
    assert "python3 -m venv --without-pip /opt/pyconsul " in dockerfile
    first = {path.name: path.read_text().partition("\n")[0] for path in (ROOT / "docker").iterdir() if path.is_file()}
    programs = {name: line for name, line in first.items() if "python" in line}
    assert programs.pop("start") == f"#!{python} -I"  # it imports the package
    assert programs == dict.fromkeys(["check-container", "pyconsul-init"], f"#!{python} -IS")


def test_entrypoint_has_both_legacy_names():
    dockerfile = (ROOT / "Dockerfile").read_text()
    for path in ("/bin/start", "/usr/local/bin/docker-entrypoint.sh"):
        assert f"install start {path} " in dockerfile


def test_image_config_enables_network_search_and_rejoin():
    for path in ("docker/config/pyconsul.json", "docker/official.json"):
        config = json.loads((ROOT / path).read_text())
        assert config["search_network"] is config["rejoin_after_leave"] is True
    image_settings = json.loads((ROOT / "docker/config/pyconsul.json").read_text())
    assert {key: image_settings[key] for key in IMAGE_CONFIG} == IMAGE_CONFIG


def test_leave_finishes_within_docker_stop_timeout():
    """`docker stop` waits ten seconds, and gossip needs some of them."""
    for path in ("docker/config/pyconsul.json", "docker/official.json"):
        performance = json.loads((ROOT / path).read_text())["performance"]
        assert performance == IMAGE_CONFIG["performance"] == {"raft_multiplier": 1, "leave_drain_time": "1s"}


def test_checks_find_container_with_per_network_addresses(tmp_path):
    """`NetworkSettings.IPAddress` is gone in Docker 29."""
    engine_at = runpy.run_path(str(ROOT / "docker/check-container"))["Engine"]

    async def scenario():
        async with fake_engine(tmp_path / "sock", version="1.52") as engine:
            engine.run("web", ip="172.20.0.7")
            engine.running["id-web"]["Image"] = "sha256:1"
            assert "IPAddress" not in engine.running["id-web"]["NetworkSettings"]
            return await asyncio.to_thread(lambda: engine_at(str(tmp_path / "sock")).container("id-web"))

    assert run_async(scenario()) == ("id-web", "sha256:1", "172.20.0.7")


FIRST_SIGNAL = """
import os, signal
os.setpgid(0, 0)  # away from the terminal: what arrives was sent by the init
wanted = {signal.SIGINT, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready", flush=True)
print(signal.sigwait(wanted).name)
"""


def test_init_does_not_duplicate_terminal_sigint():
    command = ["setsid", "--ctty", sys.executable, ROOT / "docker/pyconsul-init", sys.executable, "-c", FIRST_SIGNAL]
    outer, inner = os.openpty()
    with (
        open(outer, "r+b", buffering=0) as keyboard,
        open(inner, "rb") as terminal,
        subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE, text=True) as init,
    ):
        assert init.stdout.readline() == "ready\n"
        keyboard.write(b"\x03")
        keyboard.read(1)  # the echo follows the signal
        init.terminate()
        assert init.stdout.read() == "SIGTERM\n"


def test_dockerfile_copies_only_tracked_files():
    allowed = re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    lines = re.findall(r"^COPY (?!--from)(.*) \S+$", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    sources = " ".join(lines).split()
    assert "pyconsul_agent" in sources
    assert [name for name in sources if not (ROOT / name).exists() or name.partition("/")[0] not in allowed] == []


def test_compose_files_share_no_volume():
    default_compose, secure = (
        yaml.safe_load((ROOT / name).read_text()) for name in ("compose.yml", "compose.secure.yml")
    )
    assert default_compose["volumes"].keys().isdisjoint(secure["volumes"])


@pytest.mark.parametrize("file", ["compose.yml", "compose.secure.yml"])
def test_compose_agents_have_named_volumes_and_servers_do_not_leave(file):
    compose = yaml.safe_load((ROOT / file).read_text())
    for name in ("server1", "server2", "server3", "client1"):
        (mount,) = [mount for mount in compose["services"][name]["volumes"] if mount.endswith(":/data")]
        assert mount.removesuffix(":/data") in compose["volumes"]
    for name in ("server1", "server2", "server3"):
        # As a flag, these settings survive a user's own CONSUL_LOCAL_CONFIG.
        command = compose["services"][name]["command"]
        config = command[command.index("-hcl") + 1]
        assert config == "leave_on_terminate = false, skip_leave_on_interrupt = true"


def test_manual_publishes_an_agents_api_only_on_loopback():
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        for line in page.read_text().replace("\\\n", " ").splitlines():
            if "docker run" in line:
                ports = re.findall(r"(?:-p|--publish)[ =](\S*:(?:8400|8500|53)\b)", line)
                assert all(port.startswith("127.0.0.1:") for port in ports), f"{page}: {line}"
