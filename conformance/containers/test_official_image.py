"""Setups for the official image work with the `consul` target when only the image's name changes."""

import os
import re
import subprocess

import pytest

from conformance.containers.engine import docker
from scripts.lib.host.environments import environment
from tests.support import images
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
        nc -zu 127.0.0.1 8600
        if nc -zu 127.0.0.1 1; then exit 1; fi
        id consul
    """
    lines = docker("exec", container, "sh", "-ec", script).splitlines()
    assert lines == ["color", "blue", "uid=100(consul) gid=1000(consul) groups=1000(consul)"]
    assert {row.split()[1] for row in docker("top", container, "-o", "pid,uid").splitlines()[1:]} == {"100"}


@pytest.mark.gate
def test_image_has_the_python_and_debian_that_its_base_names(image):
    """The substitute base image takes that name, so it must not test another Python or OpenSSL."""
    ((version, suite),) = re.findall(r"BASE_IMAGE=python:([\d.]+)-slim-(\w+)", (ROOT / "Dockerfile").read_text())
    script = """python3 -V; . /etc/os-release; echo $VERSION_CODENAME; command -v adduser
        openssl version; python3 -c 'import ssl; print(ssl.OPENSSL_VERSION)'"""
    python, debian, adduser, debians_openssl, pythons_openssl = docker(
        "run", "--rm", "--network=none", "--entrypoint=sh", image, "-ec", script
    ).splitlines()
    assert python.startswith(f"Python {version}.")
    assert (debian, adduser) == (suite, "/usr/sbin/adduser")
    assert pythons_openssl.split(".")[:2] == debians_openssl.split(".")[:2]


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


def test_shell_has_the_syntax_of_the_official_image(official):
    script = """
        function greet { echo hello; }
        trap : SIGTERM
        source /dev/null
        if false &>/dev/null; then exit 1; fi
        [ a == a ] && greet
    """
    assert docker("run", "--rm", "--network=none", official, "sh", "-ec", script) == "hello"


AGENT = "consul agent -bind=127.0.0.1 -data-dir=/consul/data"
FORWARDING = f'{AGENT} & pid=$!; for name in HUP USR2 TERM; do trap "kill -$name $pid" $name; done; '
SCRIPTS = {
    "alone": AGENT,
    "background": f"{AGENT} & wait",
    "pipeline": f"{AGENT} | cat",
    "trap-then-exit": FORWARDING + "wait; wait",
    "trap-then-wait": FORWARDING + "while kill -0 $pid; do wait $pid; done",
    "postponed-trap": f"trap 'echo bye' TERM; {AGENT}; echo ended",
    "trap-behind-sleep": f"{AGENT} & trap 'kill $!; wait; exit' TERM; while kill -0 $!; do sleep 3; done",
    "trap-beside-a-loop": f"while :; do sleep 0.5; done & trap exit TERM; {AGENT}; echo ended",
    "trap-that-only-waits": f"trap wait TERM; {AGENT} & wait",
    "trap-that-waits-for-a-pipeline": f"trap wait TERM; {AGENT} | tee /tmp/log & wait",
    "other-user": "exec docker-entrypoint.sh agent -bind=127.0.0.1",
}


@pytest.mark.parametrize("stop_signal", ["TERM", "USR2"])
@pytest.mark.parametrize("script", SCRIPTS)
def test_agent_under_a_script_reloads_and_finishes_stopping(script, stop_signal, start_container):
    container = start_container(("--cap-drop=KILL",), ("sh", "-c", SCRIPTS[script]))
    docker("kill", "--signal=HUP", container)
    wait_for(lambda: "hangup" in docker("logs", container), "the agent reloads")
    docker("kill", f"--signal={stop_signal}", container)
    docker("wait", container)
    log = docker("logs", container).lower()
    assert log.count("hangup") == 1
    assert "shutdown complete" in log
    assert ("graceful exit completed" in log) == (stop_signal == "TERM")


def test_trap_can_use_the_agent_before_it_stops(start_container):
    script = f"trap 'sleep 2; consul members' TERM; {AGENT} -node=n1 & wait"
    container = start_container((), ("sh", "-c", script))
    docker("stop", "--time=60", container)
    assert re.search(r"n1 +127.0.0.1:8301 +alive.*Graceful exit completed", docker("logs", container), re.DOTALL)


SLOW_APPLICATION = """
import signal, time, urllib.request
signals = []
for name in {names}:
    signal.signal(signal.Signals[name], lambda *_: signals.append(1))
signal.pause()
time.sleep(6)
print("agent:", urllib.request.urlopen("http://127.0.0.1:8500/v1/agent/self").status, "signals:", len(signals))
"""


@pytest.mark.parametrize(
    ("shell", "last_command", "names"),
    [("sh", "wait", ["SIGTERM", "SIGQUIT"]), ("bash", "wait", ["SIGTERM"]), ("sh", "sleep 999; exit", ["SIGTERM"])],
)
def test_trap_stops_its_application_before_its_agent(shell, last_command, names, start_container):
    script = f"""
        python3 -c "$APPLICATION" & application=$!
        {AGENT} & agent=$!
        trap 'kill $application; wait $application; kill $agent; wait $agent; exit' TERM
        {last_command}
    """
    container = start_container(("-e", f"APPLICATION={SLOW_APPLICATION.format(names=names)}"), (shell, "-c", script))
    docker("stop", "--time=60", container)
    assert re.search(r"agent: 200 signals: 1\n.*Graceful exit completed", docker("logs", container), re.DOTALL)


def test_orphans_of_a_script_are_reaped(official):
    script = "(sleep 0.1 &); exec python3 -c 'import os, time; time.sleep(1); os.system(\"ps -o stat\")'"
    assert "Z" not in docker("run", "--rm", "--network=none", official, "sh", "-c", script)


@pytest.mark.parametrize("line", ["version", "validate /consul/config"])
def test_one_off_command_leaves_no_environment_config(line, official, tmp_path):
    variable = 'CONSUL_LOCAL_CONFIG={"data_dir": "/consul/data", "bind_addr": "127.0.0.1"}'
    docker("run", "--rm", "--network=none", "-e", variable, "-v", f"{tmp_path}:/consul/config", official, *line.split())
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_testcontainers_starts_the_image_and_writes_a_key(official):
    python = environment(ROOT / ".venv-testcontainers", ROOT / "requirements/testcontainers.txt")
    variables = os.environ | {"TESTCONTAINERS_RYUK_DISABLED": "true"}  # Ryuk's image needs a registry
    done = subprocess.run([python, "-c", WITH_TESTCONTAINERS, official], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "blue\n"), done.stderr
