"""Setups for the official image work with the `consul` target when only the image's name changes."""

import os
import re
import subprocess

import pytest

from conformance.containers.engine import docker
from tests.support import images
from tests.support.environments import environment
from tests.support.processes import ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.docker

WITH_TESTCONTAINERS = """
import sys
from urllib.request import Request, urlopen
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

ready = LogMessageWaitStrategy("Consul agent running!")
with DockerContainer(sys.argv[1]).with_exposed_ports(8500).waiting_for(ready) as consul:
    url = f"http://127.0.0.1:{consul.get_exposed_port(8500)}/v1/kv/color"
    urlopen(Request(url, b"blue", method="PUT"))
    print(urlopen(f"{url}?raw").read().decode())
"""


@pytest.fixture(scope="module")
def official(image):
    return images.build(f"{image}:consul", "--target", "consul")


@pytest.fixture
def start_container(official):
    """`start_container(flags, arguments)` returns the ID of a container whose agent is running."""
    started = []

    def start(flags=(), arguments=()):
        started.append(container := docker("run", "-d", "--network=none", *flags, official, *arguments))
        wait_for(lambda: "agent running" in docker("logs", container), "the agent runs")
        return container

    yield start
    docker("rm", "-fv", *started, check=False)


@pytest.mark.gate
def test_default_start_runs_dev_agent_like_official_image(start_container):
    container = start_container()
    script = """
        curl -fs -X PUT -d blue localhost:8500/v1/kv/color >/dev/null
        wget -qO- localhost:8500/v1/kv/color | jq -r '.[0].Key'
        dumb-init su-exec consul:consul /bin/consul kv get color
        nc -w 1 127.0.0.1 8500 </dev/null
        nc -z localhost 8500
        nc -zv 127.0.0.1 8600 -w 1 2>/dev/null
        if nc -z localhost 1; then exit 1; fi
        id consul
    """
    lines = docker("exec", container, "sh", "-ec", script).splitlines()
    assert lines == ["color", "blue", "uid=100(consul) gid=1000(consul) groups=1000(consul)"]
    assert {row.split()[1] for row in docker("top", container, "-o", "pid,uid").splitlines()[1:]} == {"100"}


@pytest.mark.gate
def test_image_has_the_python_and_debian_that_its_base_names(image):
    """The substitute base image takes that name, so it must not test another Python or OpenSSL."""
    ((version, suite),) = re.findall(r"BASE_IMAGE=python:([\d.]+)-slim-(\w+)", (ROOT / "Dockerfile").read_text())
    script = "python3 -V; . /etc/os-release; echo $VERSION_CODENAME; command -v adduser"
    python, debian, adduser = docker(
        "run", "--rm", "--network=none", "--entrypoint=sh", image, "-ec", script
    ).splitlines()
    assert python.startswith(f"Python {version}.")
    assert (debian, adduser) == (suite, "/usr/sbin/adduser")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory to another group")
@pytest.mark.parametrize(("user", "path"), [("1234", "/consul/data"), ("0", "/srv/consul")])
def test_server_starts_on_group_writable_volume(user, path, start_container, tmp_path):
    os.chown(tmp_path, 0, 2000)
    tmp_path.chmod(0o2770)
    flags = [f"--user={user}", "--group-add=2000", f"--volume={tmp_path}:{path}"]
    start_container(flags, ["agent", "-server", "-bootstrap", "-bind=127.0.0.1", f"-data-dir={path}"])
    assert (tmp_path / "node-id").exists()


@pytest.mark.parametrize("agent", ["consul agent -config-dir=/consul/config", "docker-entrypoint.sh agent"])
def test_agent_that_a_shell_starts_reads_the_environment_config_once(agent, start_container):
    variable = 'CONSUL_LOCAL_CONFIG={"retry_join": ["127.0.0.1"]}'
    container = start_container(("-e", variable), ("sh", "-c", f"{agent} -dev & wait"))
    script = "curl -fs localhost:8500/v1/agent/self | jq -c .DebugConfig.RetryJoinLAN"
    assert docker("exec", container, "sh", "-c", script).strip() == '["127.0.0.1"]'


def test_script_starts_with_a_warning_if_the_config_directory_is_read_only(start_container, tmp_path):
    flags = ("-e", "CONSUL_LOCAL_CONFIG={}", "-v", f"{tmp_path}:/consul/config:ro")
    container = start_container(flags, ("sh", "-c", "consul agent -dev"))
    logs = subprocess.run(["docker", "logs", container], capture_output=True, text=True, check=True)
    assert "cannot write CONSUL_LOCAL_CONFIG to /consul/config" in logs.stderr


def test_id_variables_choose_the_user_and_the_owner(start_container):
    container = start_container(("-e", "CONSUL_UID=1234", "-e", "CONSUL_GID=99"), ("agent", "-bind=127.0.0.1"))
    assert docker("exec", container, "stat", "-c", "%u:%g", "/consul/data/node-id").strip() == "1234:99"


@pytest.mark.long
def test_testcontainers_starts_the_image_and_writes_a_key(official):
    python = environment(ROOT / ".venv-testcontainers", ROOT / "requirements/testcontainers.txt")
    variables = os.environ | {"TESTCONTAINERS_RYUK_DISABLED": "true"}  # Ryuk's image needs a registry
    done = subprocess.run([python, "-c", WITH_TESTCONTAINERS, official], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "blue\n"), done.stderr
