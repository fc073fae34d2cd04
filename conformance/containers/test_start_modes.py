"""The image starts in the ways that people start images: users, capabilities, read-only, volumes, commands."""

import re
import shlex
import subprocess

import pytest

from conformance.containers.engine import docker
from tests.support.waiting import wait_for, wait_for_value

pytestmark = [pytest.mark.docker, pytest.mark.long]

NAME = "pyconsul-ways"
SOCKET = "-v /var/run/docker.sock:/var/run/docker.sock"
SERVER, OFFICIAL = "-server -bootstrap", "agent -server -bootstrap-expect=1"
AGENTS = [
    ("", SERVER, 850, 0),
    ("--user 850", SERVER, 850, 0),
    ("--read-only", SERVER, 850, 0),
    ("--security-opt no-new-privileges", SERVER, 850, 0),
    ("--sysctl net.ipv4.ip_unprivileged_port_start=1024", SERVER, 850, 0),
    ("--cap-drop ALL --cap-add SETUID --cap-add SETGID --cap-add CHOWN", SERVER, 850, 0),
    ("--cap-drop ALL --user 850", SERVER, 850, 0),
    ("-v FOLDER:/data", SERVER, 850, 0),
    ("-e PYCONSUL_RUN_AS=root", SERVER, 0, 0),
    ("-e CONSUL_CLIENT_INTERFACE=eth0", SERVER, 850, 0),
    ("", "agent -dev -client=0.0.0.0", 850, 1),
    ("--read-only -e CONSUL_BIND_INTERFACE=eth0 -e CONSUL_CLIENT_INTERFACE=eth0", OFFICIAL, 850, 1),
    ("""--read-only -e 'CONSUL_LOCAL_CONFIG={"ports": {"http": 8555}}'""", OFFICIAL, 850, 1),
    ("--user consul", OFFICIAL, 100, 1),
    ("--user 100:1000", OFFICIAL, 100, 1),
    ("--user 850:850", OFFICIAL, 850, 1),
    ("-e 'CONSUL_LOCAL_CONFIG=leave_on_terminate = true'", OFFICIAL, 850, 0),
]
"""Docker's flags, the image's words, the agent's user, its exit code. Servers of the official image do not leave."""
COMMANDS = [
    ("--cap-drop ALL", "-server", "use --user 850", 1),
    ("--user 1234:1234", "-server", "is not writable for uid 1234", 1),
    ("-v FOLDER:/data:ro", "-server", "/data is read-only", 1),
    ("-e CONSUL_BIND_INTERFACE=eth7", "-server", "interface eth7 has no IPv4 address", 1),
    ("", "-sever", "flag provided but not defined: -sever", 1),
    ("", "serve", "neither a pyconsul command", 1),
    ("", "version", "Consul v", 0),
    ("", "-version", "Consul v", 0),
    ("", "sh -c 'docker-entrypoint.sh version'", "Consul v", 0),
    ("", "sh -c 'echo hello; exit 3'", "hello", 3),
    ("", "cmd:run 10.0.1.1 -d", "-p 10.0.1.1:8300:8300", 0),
    ("", "cmd:run 10.0.1.1::10.0.1.2 -d", "-d pyconsul -server -advertise 10.0.1.1 -join 10.0.1.2", 0),
    ("", "cmd:run 10.0.1.1::10.0.1.2::client -d", "-d pyconsul -advertise 10.0.1.1 -join 10.0.1.2", 0),
    (SOCKET, f"check-http {NAME} 80 /", "200 OK", 0),
    (SOCKET, f"check-http {NAME} 80 /none", "404 File not found", 2),
    (SOCKET, f"check-cmd {NAME} 80 'echo $SERVICE_ADDR; exit 3'", ":80", 3),
    ("", f"check-http {NAME} 80 /", "the Docker engine at", 2),
]


@pytest.fixture
def run(image, tmp_path):
    """`docker run` of the image: (exit code, output). What keeps running is removed with the test."""

    def run(flags, words):
        flags = shlex.split(flags.replace("FOLDER", str(tmp_path)))
        command = ["docker", "run", "-e", "PYCONSUL_RECURSORS=none", *flags, image, *shlex.split(words)]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.returncode, done.stdout + done.stderr

    yield run
    subprocess.run(["docker", "rm", "-fv", NAME, f"{NAME}-web"], capture_output=True)


def docker_exec(*words):
    return subprocess.run(["docker", "exec", NAME, *words], capture_output=True, text=True)


@pytest.mark.parametrize(("flags", "words", "uid", "code"), AGENTS)
def test_agent_container_runs_as_expected_user_and_stops_with_expected_code(flags, words, uid, code, run):
    assert run(f"-d --name {NAME} {flags}", words)[0] == 0
    wait_for(lambda: "cluster leadership acquired" in docker("logs", NAME), "it leads")
    assert docker_exec("pyconsul", "healthcheck").returncode == 0
    rows = docker("top", NAME, "-o", "pid,uid,args").splitlines()
    assert [row.split()[1] for row in rows if re.search("pyconsul agent", row) and "-init" not in row] == [str(uid)]
    docker("stop", NAME)
    assert int(docker("inspect", "-f", "{{.State.ExitCode}}", NAME)) == code


@pytest.mark.parametrize(("flags", "words", "text", "code"), COMMANDS)
def test_container_command_gives_expected_output_and_exit_code(flags, words, text, code, run):
    if NAME in words:
        run(f"-d --name {NAME} --entrypoint python3", "-m http.server -d /config 80")
        probe = "import socket; socket.create_connection(('127.0.0.1', 80))"
        wait_for(lambda: docker_exec("python3", "-c", probe).returncode == 0, "the container that is checked")
    exit_code, output = run(f"--rm {flags}", words)
    assert (exit_code, text in output) == (code, True), output


def test_other_container_is_registered_until_it_exits(run):
    def is_listed():
        return "shop" in docker_exec("pyconsul", "catalog", "services").stdout.split()

    run(f"-d --name {NAME} {SOCKET}", f"{SERVER} -register-containers=internal")
    run(f"-d --name {NAME}-web --expose 80 -l SERVICE_IGNORE= -l SERVICE_80_NAME=shop --entrypoint sleep", "600")
    wait_for_value(is_listed, True, "it is registered")
    docker("rm", "-fv", f"{NAME}-web")
    wait_for_value(is_listed, False, "it is forgotten")
