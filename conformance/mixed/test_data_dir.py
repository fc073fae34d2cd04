"""Real Consul servers become pyconsul servers in place, and go back, by docs/guides/from-consul.md."""

from __future__ import annotations

import json
import os
import re
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from conformance.mixed.moving import GUIDE, MANAGEMENT_TOKEN, api
from tests.support import programs
from tests.support.agents import Agent, Program, Start
from tests.support.processes import OURS
from tests.support.releases import PREVIOUS_RELEASE, unpack_release
from tests.support.waiting import wait_for

WAIT_S = 60.0
WAL = {"raft_logstore": {"backend": "wal", "wal": {"segment_size_mb": 1}, "verification": {"enabled": True}}}
READ_ONLY_POLICY = "builtin/global-read-only"
LISTINGS = (
    "/v1/kv/?recurse",
    "/v1/session/list",
    "/v1/catalog/node/external",
    "/v1/health/service/web",
    "/v1/query",
    "/v1/config/service-defaults",
    "/v1/acl/tokens",
    "/v1/acl/policies",
    "/v1/connect/ca/roots",
    "/v1/connect/intentions",
)


def write_config(folder: Path, **settings: Any) -> str:
    tokens = {"master": MANAGEMENT_TOKEN, "agent": MANAGEMENT_TOKEN}
    config = {
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "connect": {"enabled": True},
        "disable_update_check": True,
        "server": True,
    }
    path = folder / "server.json"
    path.write_text(json.dumps(config | settings))
    return f"-config-file={path}"


def fill(server: Agent, prefix: str) -> None:
    """Write one of each kind of data. The large values span several of BoltDB's pages, and several segments."""
    service = {"ID": prefix, "Service": "web", "Port": 80}
    api(server, "PUT", "/v1/catalog/register", {"Node": "external", "Address": "192.0.2.1", "Service": service})
    session = api(server, "PUT", "/v1/session/create", {"Node": "external", "Checks": []})["ID"]
    assert api(server, "PUT", f"/v1/kv/{prefix}/lock?acquire={session}")
    for number in range(60):
        api(server, "PUT", f"/v1/kv/{prefix}/{number}", bytes(500_000 if number % 20 == 0 else number))
    api(server, "DELETE", f"/v1/kv/{prefix}/7")
    api(server, "POST", "/v1/query", {"Name": prefix, "Service": {"Service": "web"}})
    api(server, "PUT", "/v1/config", {"Kind": "service-defaults", "Name": prefix, "Protocol": "http"})
    api(server, "POST", "/v1/connect/intentions", {"SourceName": prefix, "DestinationName": "db", "Action": "deny"})
    api(server, "PUT", "/v1/acl/policy", {"Name": prefix, "Rules": 'key_prefix "" { policy = "read" }'})
    api(server, "PUT", "/v1/acl/token", {"Policies": [{"Name": prefix}]})


def listings(server: Agent) -> dict[str, Any]:
    # A new leader of Consul 1.8 serves default reads while it still replays its log.
    wait_for(lambda: api(server, "GET", "/v1/catalog/nodes?consistent"), "a consistent read", timeout_s=WAIT_S)
    bodies = wait_for(lambda: {path: api(server, "GET", path) for path in LISTINGS}, "the listings", timeout_s=WAIT_S)
    for path in ("/v1/acl/tokens", "/v1/acl/policies"):  # Consul 1.8 lists them in another order
        bodies[path].sort(key=lambda row: row["CreateIndex"])
    return bodies


def assert_includes(actual: Any, expected: Any, place: str = "") -> None:
    """Compare the fields that have a value in `expected`. Another version may list further fields."""
    if isinstance(expected, dict):
        for name, value in expected.items():
            if value:
                assert_includes(actual.get(name), value, f"{place}.{name}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), place
        for actual_item, expected_item in zip(actual, expected, strict=True):
            assert_includes(actual_item, expected_item, place)
    else:
        assert actual == expected, place


def after_upgrade_from_1_8(bodies: dict[str, Any]) -> dict[str, Any]:
    """Leave out what Consul 1.10.11 also changes when it moves the intentions of 1.8 to config entries."""
    changed = {"Hash": None, "CreateIndex": None, "ModifyIndex": None}
    return bodies | {"/v1/connect/intentions": [row | changed for row in bodies["/v1/connect/intentions"]]}


def convert(server: Agent, *flags: str, code: int = 0) -> str:
    actual_code, output = server.command(OURS, "migrate", "data-dir", *flags, str(server.data_dir))
    assert actual_code == code, output
    return output


def go_back(server: Agent) -> None:
    """Run the guide's commands that put Consul's files back."""
    (commands,) = re.findall(r"```sh\ncd /opt/consul\n(.*?)```", GUIDE, re.DOTALL)
    subprocess.run(["sh", "-e", "-c", commands], cwd=server.data_dir, check=True)


@pytest.fixture
def consul(request: pytest.FixtureRequest) -> Program:
    """The Consul that a variable names, or the default one."""
    if not request.param:
        return (programs.real_consul(),)
    if not os.environ.get(request.param):
        raise programs.Missing(f"${request.param} does not name a binary of Consul")
    return (programs.program(os.environ[request.param]),)


@pytest.mark.parametrize(
    ("consul", "settings", "version"),
    [
        pytest.param("", {}, "1.10.11", marks=pytest.mark.process, id="default"),
        pytest.param("CONSUL_110", {}, "1.10.11", marks=pytest.mark.long, id="1.10.11"),
        pytest.param("CONSUL_116", {}, "latest", marks=pytest.mark.long, id="1.16.4"),
        pytest.param("CONSUL_116", WAL, "latest", marks=pytest.mark.long, id="1.16.4-wal"),
    ],
    indirect=["consul"],
)
def test_single_server_moves_in_place_and_back(
    start: Start, net: str, tmp_path: Path, consul: Program, settings: dict[str, Any], version: str
) -> None:
    flags = ("-bootstrap", write_config(tmp_path, **settings))
    server = start(consul, "s1", f"{net}.1", *flags)
    wait_for(lambda: api(server, "GET", "/v1/connect/ca/roots")["Roots"], "Consul has a CA", timeout_s=WAIT_S)
    fill(server, "saved")
    archive = server.call("GET", "/v1/snapshot", None, {"X-Consul-Token": MANAGEMENT_TOKEN}).body
    api(server, "PUT", "/v1/kv/undone", b"x")
    api(server, "PUT", "/v1/snapshot", archive)  # this leaves a gap in BoltDB
    wait_for(lambda: api(server, "PUT", "/v1/kv/restored", b"x"), "a write after the restore", timeout_s=WAIT_S)
    fill(server, "logged")
    before = listings(server)
    is_1_8 = api(server, "GET", "/v1/agent/self")["Config"]["Version"].startswith("1.8.")
    assert "is in use" in convert(server, code=1)
    server.kill()

    start(OURS, "s1", f"{net}.1", *flags).assert_refused("migrate data-dir")
    convert(server, "-dry-run")
    convert(server)
    ours = start(OURS, "s1", f"{net}.1", *flags, f"-present-version={version}")
    moved = listings(ours)
    if READ_ONLY_POLICY not in str(before):  # a leader adds this policy, which Consul 1.10 lacks
        moved["/v1/acl/policies"] = [row for row in moved["/v1/acl/policies"] if row["Name"] != READ_ONLY_POLICY]
    assert_includes(moved, after_upgrade_from_1_8(before) if is_1_8 else before)
    assert api(ours, "GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"]
    assert api(ours, "PUT", "/v1/kv/later", b"x")
    ours.close()
    ours.assert_clean()

    assert start(consul, "s1", f"{net}.1", *flags).ended() == 1
    go_back(server)
    assert listings(start(consul, "s1", f"{net}.1", *flags)) == before


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, WAL], ids=["boltdb", "wal"])
def test_three_servers_move_one_at_a_time_under_writes(
    start: Start, real_116: Program, net: str, tmp_path: Path, settings: dict[str, Any]
) -> None:
    """The converted servers then restore a snapshot, go back to the previous release, and are upgraded again."""
    previous_release = ("env", f"PYTHONPATH={unpack_release(PREVIOUS_RELEASE, tmp_path)}", *OURS)
    addresses = [f"{net}.{number}" for number in (1, 2, 3)]
    flags = ("-bootstrap-expect=3", write_config(tmp_path, retry_join=addresses, retry_interval="1s", **settings))
    servers = [start(real_116, f"s{number}", address, *flags) for number, address in enumerate(addresses)]
    acknowledged_keys: list[str] = []
    has_ended = threading.Event()
    may_write = threading.Lock()

    def write() -> None:
        number = 0
        while not has_ended.wait(0.02):
            number += 1
            try:
                with may_write:
                    api(servers[number % 3], "PUT", f"/v1/kv/load/{number}", b"x")
            except OSError:  # that server is being moved, or there is an election
                continue
            acknowledged_keys.append(f"load/{number}")

    def voters() -> list[str]:
        health = api(servers[0], "GET", "/v1/operator/autopilot/health")
        return sorted(row["ID"] for row in health["Servers"] if row["Voter"] and row["Healthy"])

    def wait_for_writes() -> None:
        count = len(acknowledged_keys)
        wait_for(lambda: len(acknowledged_keys) > count + 100, "more writes", timeout_s=WAIT_S)

    def switch_servers(program: Program, prepare: Callable[[Agent], object]) -> None:
        for number, server in enumerate(servers):
            wait_for_writes()
            server.close()
            prepare(server)
            servers[number] = start(program, server.name, server.ip, *flags)
            servers[number].wait_leader()
            wait_for(lambda: voters() == original_voters, "the same voters", timeout_s=WAIT_S)

    wait_for(lambda: len(voters()) == 3, "three voters", timeout_s=WAIT_S)
    original_voters = voters()
    writer = threading.Thread(target=write)
    writer.start()
    try:
        switch_servers(OURS, convert)
        with may_write:  # the restore would undo a write in between
            archive = servers[0].call("GET", "/v1/snapshot", None, {"X-Consul-Token": MANAGEMENT_TOKEN}).body
            api(servers[0], "PUT", "/v1/snapshot", archive)
        switch_servers(previous_release, lambda server: (server.data_dir / "raft/raft.db").unlink())
        releases = {api(server, "GET", "/v1/status/diagnosis")["Release"] for server in servers}
        assert releases == {PREVIOUS_RELEASE}
        switch_servers(OURS, lambda _: None)
        wait_for_writes()
    finally:
        has_ended.set()
        writer.join()
    for server in servers:
        wait_for(
            lambda server=server: set(api(server, "GET", "/v1/kv/load/?keys&stale")) >= set(acknowledged_keys),
            f"every write at {server.name}",
        )
        server.assert_clean()
    print(f"...  {len(acknowledged_keys)} writes", flush=True)
