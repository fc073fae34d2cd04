"""`exec=` with real programs, and a real agent that joins through each of `gce`, `azure` and `exec=`."""

import json
import os

import pytest

from pyconsul_agent.agent.cloud import command
from pyconsul_agent.agent.cloud.settings import parse_settings
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import NetError
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.cloud import web_server
from tests.support.cloud_mocks import CLIENT_SECRET, INSTANCES, Clouds, instance, interface
from tests.support.loops import run_async
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process


def script(directory, text):
    path = directory / "list-servers"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def discover_addresses(directory, arguments=""):
    environ = {"PATH": f"{directory}:{os.defpath}"}
    return run_async(
        command.addresses_from_command(RealProcess(), environ, parse_settings(f"exec=list-servers {arguments}"))
    )


def test_command_receives_arguments_and_only_stdout_is_parsed(tmp_path):
    script(tmp_path, 'echo 10.0.0.9 >&2; head -c 200000 /dev/zero >&2; printf "%s\\r\\n" "$@"')
    addresses = discover_addresses(tmp_path, '10.0.0.1  "10.0.0.2" 10.0.0.3:9301 fd00::1 [fd00::2]:9301')
    assert addresses == ["10.0.0.1", "10.0.0.2", "10.0.0.3:9301", "fd00::1", "[fd00::2]:9301"]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (None, "cannot run list-servers: No such file or directory"),
        ('echo 10.0.0.1; echo "${1#*=} is refused" >&2; exit 3', "list-servers exited with code 3: hidden is refused"),
        ('echo 10.0.0.1 "$1"', "word 2 of the output of list-servers is not an IP address"),
        ("echo 10.0.0.1:0", "word 1 of the output of list-servers is not an IP address"),
        ("yes 10.0.0.1 | head -n 200000", "list-servers printed more than 1048576 bytes"),
    ],
)
def test_command_failure_omits_arguments(tmp_path, text, cause):
    if text is not None:
        script(tmp_path, text)
    with pytest.raises(NetError) as exc_info:
        discover_addresses(tmp_path, "--token=HUSH-HUSH")
    assert str(exc_info.value) == cause


def test_hung_command_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "COMMAND_TIMEOUT_S", 0.2)
    script(tmp_path, "echo 10.0.0.1; sleep 600")
    with pytest.raises(NetError, match="did not finish within"):
        discover_addresses(tmp_path)


def test_each_provider_finds_server_without_leaking_secrets(tmp_path):
    server = Agent(tmp_path, worker_ip("127.0.219.3"), "server", "-server", "-bootstrap")
    clouds, program = Clouds(""), script(tmp_path, f"echo {server.ip}")

    def respond(target, headers, body):
        if target.startswith(INSTANCES):
            clouds.pages = [{"zones/a": {"instances": [instance(server.ip, "consul")]}}]
        else:
            clouds.pages = [[interface(server.ip, role="consul")]]
        return clouds.respond(target, headers, body)

    with web_server(respond) as clouds.url:
        principal = f'tenant_id=tenant client_id=app secret_access_key="{CLIENT_SECRET}"'
        strings = (clouds.gce(), f"{clouds.azure()} {principal}", f"exec={program} --token HUSH")
        client = Agent(
            tmp_path, worker_ip("127.0.219.4"), "client", *(f"-retry-join={join_string}" for join_string in strings)
        )
        client.environ |= clouds.variables
        try:
            server.start(), client.start()
            wait_for(lambda: len(client.get("/v1/agent/members")) == 2, timeout_s=120, what="the join")
            self_json = json.dumps(client.get("/v1/agent/self"))
            join_reply = client.call("PUT", "/v1/agent/join/exec=list-servers")
        finally:
            client.close(), server.close()
    log = client.out + client.err
    discovery_lines = [line for line in log.splitlines() if "Discovered servers" in line and server.ip in line]
    assert all(
        any(provider in line for line in discovery_lines) for provider in ("provider=gce", "provider=azure", "exec=")
    )
    assert join_reply.status == 400
    assert "client_id=app secret_access_key=hidden" in self_json
    assert "HUSH" not in self_json + log
    client.assert_clean()
