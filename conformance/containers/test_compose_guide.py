"""The Compose guide, followed from top to bottom in a copy of the clone: alerts, backups, an upgrade and a restore."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from conformance.alerts import FILL_QUOTA, RECEIVER_PROGRAM, SMALL_QUOTA, receiver_urls, wait_for_message
from conformance.containers.engine import docker
from conformance.stack.machines import COMMANDS
from conformance.stack.recipes import complete_recipe
from tests.support.docker_cleanup import COMPOSE_PROJECT, remove_test_objects
from tests.support.processes import ROOT, call
from tests.support.programs import Missing
from tests.support.waiting import wait_for

pytestmark = pytest.mark.docker

SERVERS = ("server1", "server2", "server3")
FILES = ("Dockerfile", ".dockerignore", "compose.secure.yml", "pyproject.toml", "README.md", "LICENSE")
DIRECTORIES = ("docker", "pyconsul_agent", "requirements")
OFFLINE_FILE = ROOT / "conformance" / "containers" / "compose.offline.yml"
BLOCK_TIMEOUT_S = 400
COMPOSE_1 = 'docker() { if [ "$1" = compose ]; then shift; docker-compose "$@"; else command docker "$@"; fi; }\n'


class Clone:
    """A copy of what the image is built from, and a shell in it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.run_dir = str(directory)
        subprocess.run(["cp", "-a", *(ROOT / name for name in (*FILES, *DIRECTORIES)), directory], check=True)
        (directory / "bin").mkdir()
        (directory / "bin" / "sudo").symlink_to(COMMANDS / "sudo")
        self._environ = {**os.environ, "PATH": f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}"}
        del self._environ["CLUSTER_DIR"]

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def run(self, script: str) -> str:
        """Run commands, and return their output and errors."""
        prelude = COMPOSE_1 if shutil.which("docker-compose") else ""
        done = subprocess.run(
            ["bash", "-ec", prelude + script],
            cwd=self.directory,
            env=self._environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=BLOCK_TIMEOUT_S,
        )
        print(done.stdout)
        assert done.returncode == 0, script
        return done.stdout


@pytest.fixture
def clone(image: str, tmp_path: Path) -> Iterator[Clone]:
    if os.geteuid() != 0:
        raise Missing("the guide needs root to give files to the agents' group")
    image_id = docker("image", "inspect", "--format={{.Id}}", image)
    try:
        yield Clone(tmp_path)
    finally:
        for name in (*SERVERS, "client1"):
            subprocess.run(["docker", "logs", "--tail=30", name], check=False)
        remove_test_objects()
        upgraded_id = docker("image", "inspect", "--format={{.Id}}", image)
        docker("tag", image_id, image)
        if upgraded_id != image_id:
            docker("rmi", upgraded_id)


def shell(container: str, token: str, script: str) -> str:
    return docker("exec", "-e", f"CONSUL_HTTP_TOKEN={token}", container, "sh", "-c", script)


def address_of(container: str) -> str:
    return docker("inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)


@contextmanager
def writes(token: str) -> Iterator[list[str]]:
    """Write through the client while the block runs, and collect the responses. Its own restart leaves a gap."""
    responses: list[str] = []
    stopped = threading.Event()
    address = address_of("client1")

    def write() -> None:
        while not stopped.wait(0.2):
            try:
                reply = call(address, 8500, "PUT", "/v1/kv/beat", b"1", {"X-Consul-Token": token})
            except OSError:
                responses.append("no client")
            else:
                responses.append(reply.body.decode().strip())

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield responses
    finally:
        stopped.set()
        thread.join()


def check_faults_reach_the_receiver(clone: Clone, token: str) -> None:
    received = partial(docker, "logs", "receiver")
    shell("client1", token, FILL_QUOTA)
    clone.write("cluster/config/servers/quota.hcl", SMALL_QUOTA)
    for name in SERVERS:
        shell(name, token, "pyconsul reload")
    shell("client1", token, "pyconsul services deregister -id web")
    docker("kill", "server3")
    wait_for_message(received, "CRITICAL in dc1: Node server3 ")
    wait_for_message(received, "CRITICAL in dc1: Service web has no instances")
    wait_for_message(received, "CRITICAL in dc1: The cluster: quota-exceeded")

    shell("client1", token, "pyconsul kv delete -recurse fill/ && pyconsul services register -name web")
    (clone.directory / "cluster/config/servers/quota.hcl").unlink()
    for name in ("server1", "server2"):
        shell(name, token, "pyconsul reload")
    docker("start", "server3")
    wait_for(lambda: "all is well" in shell("server1", token, "pyconsul troubleshoot || true"), every_s=2)


def check_upgrade(page, clone: Clone, token: str) -> None:
    volume_count = len(docker("volume", "ls", "--quiet").split())
    headers = {"X-Consul-Token": token}
    session = call(address_of("client1"), 8500, "PUT", "/v1/session/create", b'{"NodeChecks": []}', headers).json()[
        "ID"
    ]
    shell("client1", token, f"pyconsul kv put -acquire -session {session} lock held")
    clone.run("echo 'LABEL release=next' >> Dockerfile")
    with writes(token) as responses:
        page.run("docker compose build", clone)
    for name in (*SERVERS, "client1"):
        assert docker("inspect", "--format={{.Config.Labels.release}}", name) == "next"
    # Without a quorum, each write would fail after the wait for a leader. One may be under way as a server stops.
    failures = [response for response in responses if response not in ("true", "no client")]
    assert responses.count("true") > 20 and len(failures) <= len(SERVERS)
    assert not [failure for failure in failures if "No cluster leader" in failure]
    assert session in shell("client1", token, "pyconsul kv get -detailed lock")
    assert len(docker("volume", "ls", "--quiet").split()) == volume_count


def test_cluster_of_the_guide_reports_faults_is_upgraded_and_is_restored(clone, image):
    with complete_recipe("compose") as page:
        page.run("up --build", clone, {"compose.secure.yml": f"compose.secure.yml:{OFFLINE_FILE}"})
        token = docker("exec", "server1", "cat", "/data/admin.token")
        # This stands in for the reader's application.
        shell("client1", token, "pyconsul services register -name web && pyconsul kv put web/color blue")
        client_id = docker("exec", "client1", "cat", "/data/node-id")

        network = f"--network={COMPOSE_PROJECT}_default"
        docker("run", "-d", "--name=receiver", network, image, "python3", "-c", RECEIVER_PROGRAM.read_text())
        page.write("alerts.hcl", clone, fill=receiver_urls("receiver"))
        assert page.run("notify test", clone).count("delivered") == 2
        check_faults_reach_the_receiver(clone, token)

        # A rotation makes the servers save a backup at once, which spares the test an hour.
        backups = partial(clone.directory.glob, "cluster/backups/*/*.backup")
        earlier_backups = set(backups())
        shell("server1", token, "pyconsul cluster rotate gossip")
        wait_for(lambda: len(set(backups()) - earlier_backups) >= len(SERVERS), "new backups")
        assert "dc1" in page.run("backup verify", clone)

        check_upgrade(page, clone, token)

        prepare = docker("ps", "--all", "--quiet", f"--filter=name={COMPOSE_PROJECT}.prepare")  # it mounts two volumes
        docker("rm", "--force", "--volumes", prepare, *SERVERS)
        docker("volume", "rm", *(f"{COMPOSE_PROJECT}_secure-{name}" for name in SERVERS))
        page.run("cluster recover", clone)
        page.run("cluster retire", clone)

    wait_for(lambda: "all is well" in shell("client1", token, "pyconsul troubleshoot"), every_s=2)
    assert shell("client1", token, "pyconsul kv get web/color") == "blue"
    assert docker("exec", "client1", "cat", "/data/node-id") == client_id
    assert shell("client1", token, "pyconsul members").count(" alive ") == 4
