"""What README and manual say about a cluster of containers holds word for word, and the compose files work.

The indented blocks of a section are given to one shell as a reader pastes them. Containers, networks and volumes of
their names must not be there before, and are not there afterwards.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from conformance.containers.engine import docker
from scripts.lib.host.speed import SLOWNESS
from tests.support.docker_cleanup import COMPOSE_PROJECT, remove_test_objects
from tests.support.processes import ROOT
from tests.support.waiting import wait_for, wait_for_value

pytestmark = [pytest.mark.docker, pytest.mark.usefixtures("image")]

SECTIONS = {"readme": ("README.md", "In containers"), "manual": ("docs/guides/containers.md", "A cluster")}
SECURED_SECTION = ("docs/guides/containers.md", "A secured cluster")
SECURED_WITHIN_S = 30
BLOCK_TIMEOUT_S = 180
PATIENCE_S = 60


def read_commands(file: str, section: str) -> str:
    """The commands of a section, as a shell gets them when a reader pastes them."""
    text = (ROOT / file).read_text(encoding="utf-8").partition(f"## {section}\n")[2].partition("\n## ")[0]
    lines = [line.removeprefix("    ") for line in text.splitlines() if line.startswith("    ")]
    if not any("docker run " in line for line in lines):
        pytest.fail(f"{file} has no `docker run` below {section!r}")
    return "\n".join(lines) + "\n"


def run(command: list[str], text: str | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, input=text, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", cwd=ROOT,
        timeout=BLOCK_TIMEOUT_S, check=False,
    )  # fmt: skip


def catalog(container: str) -> list[str]:
    """The names of the nodes, as a container tells them."""
    output = run(["docker", "exec", container, "pyconsul", "catalog", "nodes"]).stdout
    return sorted(line.split()[0] for line in output.splitlines()[1:])


@contextmanager
def script_containers(script: str) -> Iterator[list[str]]:
    """Provide the names of the containers that a script starts, and afterwards remove what the script created."""
    loops = re.findall(r"^for name in (.*); do$", script, flags=re.MULTILINE)
    names = re.findall(r"docker run .*--name (\w+)", script) + " ".join(loops).split()
    networks = re.findall(r"^docker network create (\S+)", script, flags=re.MULTILINE)
    for kind, needed_names in (("container", names), ("network", networks), ("volume", names)):
        if existing := [name for name in needed_names if run(["docker", kind, "inspect", name]).returncode == 0]:
            pytest.fail(f"a {kind} of this name is there already: {', '.join(existing)}")
    try:
        for name in names:  # a volume that `docker run -v` creates would have no label
            docker("volume", "create", name)
        yield names
    finally:
        remove_test_objects()


def section_holds(file: str, section: str) -> str:
    """What is wrong with a section's commands, "" if nothing."""
    script = read_commands(file, section)
    with script_containers(script) as names:
        done = run(["sh", "-e"], script)
        if done.returncode:
            return f"exit code {done.returncode}: {done.stdout.strip()[-600:]}"
        # The commands may have waited for another node.
        wait_for_value(partial(catalog, names[-1]), sorted(names), "the catalog", timeout_s=PATIENCE_S, tolerate=())
        match = re.search(r'\[\{"ID".*\]$', done.stdout, flags=re.MULTILINE)
        if "/v1/catalog/nodes" in script:
            nodes = sorted(node["Node"] for node in json.loads(match[0])) if match else []
            if nodes != sorted(names):
                return f"the catalog has {nodes}, not {sorted(names)}"
        if "/v1/status/leader" in script and not re.search(r'"[\d.]+:8300"', done.stdout):
            return "no leader is reported"
        answer = re.search(r"^\S+\.node\.consul\.\s+\d+\s+IN\s+A\s+[\d.]+$", done.stdout, flags=re.MULTILINE)
        return "" if answer or "dig " not in script else "the DNS has no answer"


def as_admin(container: str, command: str) -> str:
    """The output of a command of pyconsul in a server, with its admin.token if it has one."""
    script = f"CONSUL_HTTP_TOKEN=$(cat /data/admin.token 2>/dev/null) pyconsul {command}"
    return run(["docker", "exec", container, "sh", "-c", script]).stdout


@contextmanager
def run_compose(file: str) -> Iterator[list[str]]:
    """Run a compose file until its four agents are members. Provides the compose command for that file."""
    program = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    compose = [*program, "-f", file, "-f", "conformance/containers/compose.offline.yml"]
    try:
        for command in (
            [*compose, "up", "--build", "-d"],
            ["docker", "exec", "client1", "pyconsul", "troubleshoot", "-wait", "60s"],
        ):
            done = run(command)
            assert done.returncode == 0, done.stdout
        members = partial(as_admin, "server1", "members")
        wait_for(lambda: members().count(" alive ") == 4, timeout_s=PATIENCE_S, detail=members, tolerate=())
        yield compose
    finally:
        remove_test_objects()


ROUNDS = [1, *(pytest.param(number, marks=pytest.mark.long) for number in range(2, 11))]


@pytest.mark.gate
@pytest.mark.parametrize("round_", ROUNDS)
@pytest.mark.parametrize("name", SECTIONS)
def test_documented_commands_start_cluster(name, round_):
    assert section_holds(*SECTIONS[name]) == ""


def test_any_two_of_the_readmes_servers_bring_the_data_back_in_new_containers():
    script = read_commands(*SECTIONS["readme"])
    with script_containers(script) as names:
        servers = names[:3]
        commands = dict(
            zip(names, re.findall(r"^docker run .*", script.replace("\\\n", " "), re.MULTILINE), strict=True)
        )
        done = run(["sh", "-e"], script)
        assert done.returncode == 0, done.stdout
        wait_for_value(partial(voters, servers[0]), servers, "the voters", timeout_s=PATIENCE_S, tolerate=())
        assert "Success" in as_admin(servers[0], "kv put app/color blue")
        running = names
        for absent in servers:
            for name in running:
                docker("stop", name)
                docker("rm", "-v", name)
            running = [name for name in servers if name != absent]
            for name in running:
                assert run(["sh", "-ec", commands[name]]).returncode == 0
            read_key = partial(as_admin, running[0], "kv get app/color")
            wait_for_value(read_key, "blue\n", f"the key without {absent}", timeout_s=PATIENCE_S, tolerate=())


@pytest.mark.gate
@pytest.mark.parametrize("round_", ROUNDS)
def test_compose_file_starts_cluster(round_):
    with run_compose("compose.yml"):
        assert catalog("client1")


@pytest.mark.long
def test_secure_compose_ui_login_works_after_plain_compose_run():
    with run_compose("compose.yml") as plain_compose:
        run([*plain_compose, "down"])
        with run_compose("compose.secure.yml"):
            output = run(["docker", "exec", "server1", "pyconsul", "ui"]).stdout
            origin, code = re.search(r"^(http://\S+)/ui/#login=(\S+)", output, re.MULTILINE).groups()
            response = run(["curl", "-sS", "-d", code, f"{origin}/v1/internal/ui/login"])
            assert "SecretID" in response.stdout


def voters(server: str) -> list[str]:
    """The names of the voters, according to the leader."""
    rows = as_admin(server, "operator raft list-peers").splitlines()
    return sorted(row.split()[0] for row in rows if " true " in row)


def revoke_prepared_token() -> None:
    """Make the servers' prepared join token useless, as it is a day after the first start."""
    docker("exec", "server2", "sh", "-c", "pyconsul cluster token -revoke $(cat /secret/token)")


def enroll_again(compose: list[str], lost: str, survivor: str) -> None:
    """Run the guide's commands for an enrolled server that has lost its volume."""
    guide = (ROOT / "docs/guides/containers.md").read_text()
    (script,) = re.findall(r"```sh\n(.*?)```", guide.partition("## Replacing a lost volume")[2], re.DOTALL)
    names = {"server1": lost, "server2": survivor}
    script = re.sub(r"server[12]", lambda match: names[match[0]], script)
    done = run(["sh", "-ec", script.replace("docker compose -f compose.secure.yml", " ".join(compose))], "")
    assert done.returncode == 0, done.stdout


@pytest.mark.long
@pytest.mark.parametrize("file", ["compose.yml", "compose.secure.yml"])
def test_compose_cluster_survives_the_loss_of_each_volume(file):
    servers = ["server1", "server2", "server3"]
    is_secure = file == "compose.secure.yml"
    volume_prefix = f"{COMPOSE_PROJECT}_secure-" if is_secure else f"{COMPOSE_PROJECT}_"
    acknowledged = ""

    def wait_until(read, expected):
        wait_for(
            lambda: read() == expected,
            timeout_s=2 * PATIENCE_S,
            detail=lambda: f"{read()!r} is not {expected!r}\n{run([*compose, 'logs', '--tail=30']).stdout}",
            tolerate=(),
        )

    with run_compose(file) as compose:
        wait_until(partial(voters, "server1"), servers)
        if is_secure:
            revoke_prepared_token()
        for lost, survivor in zip(servers, ["server2", "server3", "server1"], strict=True):
            assert "Success" in as_admin(lost, f"kv put before/{lost} kept")
            acknowledged += f"before/{lost}:kept\n"
            assert run([*compose, "down"]).returncode == 0
            docker("volume", "rm", volume_prefix + lost)

            # The worst order: the empty server starts first, and finds no sign of its cluster on the network.
            assert run([*compose, "up", "-d", lost]).returncode == 0
            wait_until(partial(has_logged, lost, "agent running|Cannot enroll yet"), True)
            assert not has_logged(lost, "Created a cluster|leadership acquired")
            assert run([*compose, "up", "-d"]).returncode == 0
            wait_until(partial(as_admin, survivor, "kv get -recurse before/"), acknowledged)

            if is_secure:
                enroll_again(compose, lost, survivor)
            wait_until(partial(as_admin, lost, "kv get -stale -recurse before/"), acknowledged)
            wait_until(partial(is_voter, lost), True)
            wait_until(partial(voters, lost), servers)


def has_logged(container: str, pattern: str) -> bool:
    return bool(re.search(pattern, run(["docker", "logs", container]).stdout))


def is_voter(server: str) -> bool:
    """Whether the server votes under its current ID. Its name may also belong to its predecessor."""
    node_id = docker("exec", server, "cat", "/data/node-id")
    return bool(re.search(f"{node_id} .* true ", as_admin(server, "operator raft list-peers")))


def is_replicated(servers: list[str], value: str) -> bool:
    """Whether each of these servers has the guide's key in its own state."""
    return all(as_admin(name, "kv get -stale app/color") == f"{value}\n" for name in servers)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.long)])
def test_secure_cluster_replicates_write_within_30s(restarts):
    script = read_commands(*SECURED_SECTION)
    with script_containers(script) as names:
        servers, started_at = names[:3], time.monotonic()
        done = run(["sh", "-e"], script)
        assert done.returncode == 0, done.stdout
        wait_for(lambda: is_replicated(servers, "blue"), timeout_s=PATIENCE_S, tolerate=())
        print(f"replicated after {(took_s := time.monotonic() - started_at):.1f} s")
        assert took_s < SECURED_WITHIN_S * SLOWNESS
        assert "Permission denied" in run(["docker", "exec", names[3], "pyconsul", "kv", "put", "a", "b"]).stdout
        if restarts:  # in another order, so that each gets another address
            run(["docker", "stop", *names])
            for name in reversed(names):
                run(["docker", "start", name])
            wait_for(
                lambda: "Success" in as_admin(servers[0], "kv put app/color green"), timeout_s=PATIENCE_S, tolerate=()
            )
            wait_for(lambda: is_replicated(servers, "green"), timeout_s=PATIENCE_S, tolerate=())
            wait_for(
                lambda: as_admin(servers[0], "members").count(" alive ") == len(names),
                timeout_s=PATIENCE_S,
                tolerate=(),
            )
