"""Tests Debian's Patroni, which elects and replaces a PostgreSQL leader through pyconsul.

Patroni has its default timings. The short variant has two members. The long variant has three, and also covers the
killed leader's return and a switchover.
"""

from __future__ import annotations

import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from conformance.clients.scenario import Scenario
from scripts.lib.example.dig import send_query
from scripts.lib.host.speed import SLOWNESS
from tests.support.agents import Agent
from tests.support.processes import DNS_PORT, HTTP_PORT
from tests.support.programs import Missing, program
from tests.support.waiting import wait_for, wait_for_value

ADDRESS = "127.0.21.5"
POSTGRES_PORT, REST_PORT = 5500, 8100
SCOPE = "pg_main"
SERVICE = "pg-main"
START_S, FOLLOW_S = 120.0, 60.0
SLACK_S = 5.0 * SLOWNESS
"""Extra time for a takeover on a busy machine, on top of Patroni's own timings."""
LEADER_KEY = f"/v1/kv/service/{SCOPE}/leader?raw"
TTL_S, LOOP_WAIT_S = 30, 10
"""Patroni's defaults for `ttl` and `loop_wait`."""


def postgres_folder() -> str:
    """Return the directory of PostgreSQL's binaries. Raises Missing."""
    initdb_paths = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not initdb_paths:
        raise Missing("no PostgreSQL on this machine")
    return str(initdb_paths[-1].parent)


class Member:
    """A member of the PostgreSQL cluster: patroni with its postgres."""

    def __init__(self, number: int, folder: Path) -> None:
        self.name = f"m{number}"
        self.postgres_port, self.rest_port = POSTGRES_PORT + number, REST_PORT + number
        self.data = folder / self.name
        self.config = folder / f"{self.name}.yml"
        self.log_path = folder / f"{self.name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.config.write_text(json.dumps(self._configuration(folder)))

    def _configuration(self, folder: Path) -> dict[str, Any]:
        postgres, rest = f"{ADDRESS}:{self.postgres_port}", f"{ADDRESS}:{self.rest_port}"
        hba = [f"{kind} {base} all {network} trust" for kind, network in (("local", ""), ("host", "127.0.0.0/8"))
               for base in ("all", "replication")]  # fmt: skip
        return {
            "scope": SCOPE,
            "name": self.name,
            "restapi": {"listen": rest, "connect_address": rest},
            "consul": {"host": f"{ADDRESS}:{HTTP_PORT}", "register_service": True},
            "bootstrap": {
                "dcs": {"postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "data-checksums", "no-sync"],
            },
            "postgresql": {
                "listen": postgres, "connect_address": postgres, "data_dir": str(self.data),
                "bin_dir": postgres_folder(), "pg_hba": hba, "pgpass": str(folder / f"{self.name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                # These only spare the test machine's disk and memory. Consul sees none of them.
                "parameters": {"fsync": "off", "shared_buffers": "16MB", "unix_socket_directories": str(folder)},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }  # fmt: skip

    def start(self) -> None:
        """Start the member. If we are root, run it as `postgres`, because PostgreSQL refuses to run as root."""
        user_options: dict[str, Any] = (
            {"user": "postgres", "group": "postgres", "extra_groups": []} if os.getuid() == 0 else {}
        )
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [program("patroni"), str(self.config)],
                stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, cwd=self.config.parent, **user_options,
            )  # fmt: skip

    def kill(self) -> None:
        """Kill patroni and postgres together, as a host crash would. Idempotent."""
        if self.process is None:
            return  # the PID in an old pid file may have been reused
        self.process.kill()
        self.process.wait()
        self.process = None
        pid_file = self.data / "postmaster.pid"
        if pid_file.exists():
            try:
                os.kill(int(pid_file.read_text().split()[0]), signal.SIGKILL)
            except ProcessLookupError:
                return

    def sql(self, statement: str) -> str:
        """Run a statement and return psql's output, including any error."""
        done = subprocess.run(
            ["psql", "-h", ADDRESS, "-p", str(self.postgres_port), "-U", "postgres", "-Atqc", statement],
            capture_output=True, text=True, timeout=20, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        return (done.stdout + done.stderr).strip()

    def rest(self, method: str, path: str, body: Any = None) -> tuple[int, str]:
        """Call Patroni's REST API and return the status and body. The status is 0 if there is no response."""
        connection = HTTPConnection(ADDRESS, self.rest_port, timeout=30)
        try:
            connection.request(method, path, json.dumps(body) if body else None)
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        except (OSError, HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()


@contextmanager
def create_members(count: int) -> Iterator[dict[str, Member]]:
    """Yield the members without starting them. Clean up on exit, and show their logs after a failure."""
    folder = Path(tempfile.mkdtemp(prefix="patroni-"))
    by_name = {member.name: member for member in (Member(n, folder) for n in range(1, count + 1))}
    try:
        if os.getuid() == 0:
            account = pwd.getpwnam("postgres")
            os.chown(folder, account.pw_uid, account.pw_gid)
        yield by_name
    finally:
        for member in by_name.values():
            member.kill()
        for member in by_name.values():
            if member.log_path.exists():
                print(f"--- {member.name}", member.log_path.read_text(errors="replace")[-4000:], sep="\n")
        shutil.rmtree(folder, ignore_errors=True)  # children of a killed postgres may still write


def holder(agent: Agent) -> str:
    """Return the name in the leader key, or "" if there is none."""
    return str(agent.peek(LEADER_KEY) or "")


def passing_ports(agent: Agent, tag: str) -> list[int]:
    """Return the ports of the passing instances with a tag."""
    rows = agent.peek(f"/v1/health/service/{SERVICE}?passing&tag={tag}") or ()
    return sorted(row["Service"]["Port"] for row in rows)


def in_dns(tag: str) -> list[int]:
    """Return the ports in the SRV records for a tag."""
    answer = send_query((ADDRESS, DNS_PORT), f"{tag}.{SERVICE}.service.consul", "SRV", FOLLOW_S)
    return sorted(int(text.split()[2]) for text in answer.data())


def run(scenario: Scenario) -> None:
    """Test bootstrap, replication and failover."""
    for name in ("patroni", "psql"):
        program(name)
    postgres_folder()
    with scenario.agent(ADDRESS) as agent, create_members(3 if scenario.long else 2) as members_by_name:
        leader = bootstrap(scenario, agent, members_by_name)
        replicas = [member for member in members_by_name.values() if member is not leader]
        replicate(scenario, agent, leader, replicas)
        leader = fail_over(scenario, agent, members_by_name, leader)
        if scenario.long:
            come_back(scenario, agent, members_by_name, leader)


def bootstrap(scenario: Scenario, agent: Agent, members_by_name: dict[str, Member]) -> Member:
    """Start all members together, and check that only one initializes the cluster."""
    for member in members_by_name.values():
        member.start()
    name = wait_for(lambda: holder(agent), "a leader is elected", timeout_s=START_S)
    leader = members_by_name[name]
    wait_for(
        lambda: leader.rest("GET", "/leader")[0] == 200,
        "it leads",
        timeout_s=START_S,
        detail=lambda: leader.rest("GET", "/"),
    )
    row = agent.peek(f"/v1/kv/service/{SCOPE}/leader")[0]
    session = agent.peek(f"/v1/session/info/{row['Session']}")
    assert session and session[0]["Name"] == f"{SCOPE}-{name}", ("its session is on the key", session)
    identity = agent.request("GET", f"/v1/kv/service/{SCOPE}/initialize?raw").body
    expected = leader.sql("select system_identifier from pg_control_system()")
    assert str(identity) == expected, ("the cluster's identity is in the store", (identity, expected))
    return leader


def replicate(scenario: Scenario, agent: Agent, leader: Member, replicas: list[Member]) -> None:
    """Check that the replicas follow the leader, and that the catalog shows each member's role."""
    count = "select count(*) from pg_stat_replication where state = 'streaming'"
    wait_for(lambda: leader.sql(count) == str(len(replicas)), "replicas stream", timeout_s=START_S)
    leader.sql("create table seen (n int); insert into seen values (1)")
    for replica in replicas:
        wait_for(lambda r=replica: r.sql("select n from seen") == "1", f"{replica.name} has the row")
    ports = sorted(replica.postgres_port for replica in replicas)
    for tag, expected in (("master", [leader.postgres_port]), ("primary", [leader.postgres_port]), ("replica", ports)):
        wait_for(lambda t=tag, w=expected: passing_ports(agent, t) == w, f"health: passing as {tag}")
        wait_for_value(partial(in_dns, tag), expected, f"DNS: {tag}")
    done = subprocess.run(
        ["patronictl", "-c", str(leader.config), "list", "-f", "json"],
        capture_output=True, text=True, timeout=30, stdin=subprocess.DEVNULL,
    )  # fmt: skip
    listed_roles = {row["Member"]: row["Role"] for row in json.loads(done.stdout or "[]")}
    wanted_roles = {leader.name: "Leader"} | {replica.name: "Replica" for replica in replicas}
    assert listed_roles == wanted_roles, ("patronictl lists them", done)


def fail_over(scenario: Scenario, agent: Agent, members_by_name: dict[str, Member], old: Member) -> Member:
    """Kill the leader's patroni and postgres, and check that a replica takes over."""
    old.kill()
    killed_at, bound = time.monotonic(), TTL_S + LOOP_WAIT_S + SLACK_S
    name = wait_for(
        lambda: (current_holder := holder(agent)) and current_holder != old.name and current_holder,
        "another takes over",
        timeout_s=bound,
        detail=lambda: repr(holder(agent)),
        tolerate=(),
    )
    elapsed_s = time.monotonic() - killed_at
    print(f"...  {scenario.name}: taken over after {elapsed_s:.1f} s, ttl {TTL_S} s", flush=True)
    new = members_by_name[name]

    def writes() -> bool:
        return new.sql("insert into seen values (2) returning n") == "2"

    wait_for(writes, "it accepts writes", detail=lambda: new.sql("select pg_is_in_recovery()"))
    assert new.sql("select min(n) from seen") == "1", "nothing was lost"
    for tag in ("master", "primary"):
        wait_for(lambda t=tag: passing_ports(agent, t) == [new.postgres_port], f"health: {tag} follows")
        wait_for_value(partial(in_dns, tag), [new.postgres_port], f"DNS: {tag} follows")
    return new


def come_back(scenario: Scenario, agent: Agent, members_by_name: dict[str, Member], leader: Member) -> None:
    """Check that the killed member returns as a replica, and becomes the leader again after a switchover."""
    killed_member = next(member for member in members_by_name.values() if member.process is None)
    killed_member.start()
    count = "select count(*) from pg_stat_replication where state = 'streaming'"
    wait_for(lambda: leader.sql(count) == str(len(members_by_name) - 1), "the killed one streams", timeout_s=START_S)
    ready = {"leader": leader.name, "candidate": killed_member.name}
    wait_for(lambda: killed_member.rest("GET", "/replica")[0] == 200, "it may lead again")
    status, text = leader.rest("POST", "/switchover", ready)
    assert status == 200, ("switchover", (status, text))
    wait_for(lambda: holder(agent) == killed_member.name, "the key names it")
    wait_for(lambda: passing_ports(agent, "master") == [killed_member.postgres_port], "health follows")
    wait_for_value(partial(in_dns, "master"), [killed_member.postgres_port], "DNS follows")
