"""Setups for the recorded commands: the agents, files and state that each run expects.

The recordings contain three quarters of the original runs. The effects of the missing runs (a key, a service, a held
lock) are recreated before the first run that depends on them. All preparation steps are idempotent.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from conformance.http.agent import Exchange, send
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE
from tests.support.processes import HTTP_PORT, OURS, ROOT, AgentProcess
from tests.support.waiting import wait_for

KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
OTHER_KEY = "GtGw8rtA2YJ6ASxAb0c2mBmbtMmAhnuQ9wjCDXrH3Go="
TOKEN = "dbb6030a-ff5f-015b-2945-71726260e775"
READY_TIMEOUT_S = 90.0
POLL_S = 0.1
LOCK_FLAGS = 0x2DDCCBC058A50C18

FILES = {
    "web.json": {
        "service": {
            "name": "web", "tags": ["v1", "primary"], "port": 80, "meta": {"a": "b"},
            "check": {"ttl": "10m"},
        }
    },
    "many.json": {"services": [{"name": "m1"}, {"name": "m2"}]},
    "web2.json": {"service": {"name": "web2", "tags": ["x"]}},
    "sr.json": {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "3s"},
    "bad.json": {"servr": True},
    "ok.json": {"data_dir": "/tmp/pyconsul-validate", "server": True, "bootstrap_expect": 3},
    "old.json": {"data_dir": "/tmp/pyconsul-validate", "recursor": "8.8.8.8"},
    "nm.json": {
        "service": {"name": "x", "kind": "connect-proxy", "port": 1, "proxy": {"destination_service_name": "y"}},
    },
    "ca.json": {"Provider": "consul", "Config": {"LeafCertTTL": "24h", "IntermediateCertTTL": "8760h"}},
    "ixn.json": {"SourceName": "f1", "DestinationName": "f2", "Action": "allow"},
    "kv.json": [{"key": "imp/a", "flags": 0, "value": "aGVsbG8="}, {"key": "imp/b", "flags": 0, "value": ""}],
}  # fmt: skip
TEXTS = {
    "val.txt": "file value",
    "broken.json": '{"server": ',
    "sd.hcl": 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"\n',
    "badce.hcl": 'Kind = "nope"\nName = "web"\n',
    "nokind.hcl": 'Name = "web"\n',
    "ok.hcl": 'data_dir = "/tmp/pyconsul-validate"\nserver = true\nbootstrap_expect = 1\n',
    "p.hcl": 'key_prefix "app/" { policy = "write" }\nnode_prefix "" { policy = "read" }\n',
    "bad.snap": "no snap\n",
    "tok": TOKEN + "\n",
    "jwt": "eyJhbGciOiJSUzI1NiJ9.e30.c2ln\n",
}
KEYS = {
    "app/b64": (b"", 0), "app/casnew": (b"x", 0), "app/dash": (b"\\-literal", 0), "app/empty": (b"", 0),
    "app/file": (b"file value", 0), "app/flags": (b"v", 42), "app/name": (b"pyconsul", 0),
    "app/spé cial/ü": ("välue".encode(), 0), "app/stdin": (b"from stdin\nline 2\n", 0),
}  # fmt: skip


class NotReady(Exception):
    """The agents did not reach the state that the runs need."""


class Setup:
    """A working directory, a set of agents, and the steps to take before and after individual runs."""

    def __init__(self, program: Sequence[str] = OURS) -> None:
        self.program = program
        """The command that runs the agents and the recorded command lines."""
        self._temporary = tempfile.TemporaryDirectory(prefix="golden-cli-")
        self.root = Path(self._temporary.name)
        self.folder = self.root / "work"
        self.folder.mkdir()
        (self.folder / "empty").mkdir()
        for name, content in FILES.items():
            (self.folder / name).write_text(json.dumps(content))
        for name, text in TEXTS.items():
            (self.folder / name).write_bytes(text.encode("latin-1"))
        self._agents: dict[str, AgentProcess] = {}
        self.sessions: dict[str, str] = {}
        self.headers: dict[str, str] = {}
        """The headers for the setup's own requests."""

    def start(self) -> None:
        """Start the agents that the runs need. Raises NotReady."""

    def before(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Recreate the state that the run was recorded in, and return the run adapted to this setup's names."""
        return run

    def stop(self) -> None:
        """Stop all agents and remove the files."""
        for agent in self._agents.values():
            agent.kill()
        self._temporary.cleanup()

    # --- agents ----------------------------------------------------------------------------------------------------

    def launch(self, name: str, number: int, **config: Any) -> None:
        """Start an agent on 127.0.0.N with its recorded node ID."""
        address = f"127.0.0.{number}"
        options = {
            "node_name": name,
            "node_id": "-".join((str(number) * 8, str(number) * 4, f"4{str(number) * 3}", f"8{str(number) * 3}",
                                 str(number) * 12)),
            "bind_addr": address, "client_addr": address, "data_dir": str(self.root / name), "encrypt": KEY,
            "disable_remote_exec": False, "performance": {"leave_drain_time": "1s"},
            "disable_update_check": True, **config,
        }  # fmt: skip
        path = self.root / f"{name}.json"
        path.write_text(json.dumps(options))
        words = [*self.program, "agent", f"-config-file={path}", "-log-level=debug"]
        self._agents[name] = AgentProcess(words, address, self.root / f"{name}.log").start()

    def signal(self, name: str, number: int) -> None:
        """Send an agent a signal and wait for it to exit."""
        self._agents[name].signal(number)
        self.ended(name)

    def ended(self, name: str) -> None:
        """Wait for an agent to exit on its own."""
        try:
            self._agents[name].wait(READY_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise NotReady(f"{name} did not end") from None

    def log_of(self, name: str) -> str:
        """Return the end of an agent's log."""
        return self._agents[name].log()[-3000:]

    def until(self, what: str, look: Callable[[], Any], timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until `look` is true. Raises NotReady."""

        def logs() -> str:
            return "".join(f"\n--- {name}\n{self.log_of(name)}" for name in self._agents)

        wait_for(look, what, timeout_s=timeout_s, every_s=POLL_S, detail=logs, error=NotReady, tolerate=())

    # --- HTTP ------------------------------------------------------------------------------------------------------

    def ask(self, method: str, path: str, body: Any = None, *, client: bool = False, at: str = "") -> Any:
        """Send a request to server1, client1 or the address `at`. Return the decoded response, or None on failure."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        address = (at or ("127.0.0.4" if client else "127.0.0.1"), HTTP_PORT)
        try:
            answer = send(address, Exchange(method, quote(path, safe="/?=&%:-"), self.headers, data))
        except OSError:
            return None
        if answer.status != 200:
            return None
        try:
            return json.loads(answer.body)
        except ValueError:
            return answer.body.decode(errors="replace")

    def member_is(self, name: str, status: int) -> bool:
        """Return whether server1 reports this status for a member (1 alive, 2 leaving, 3 left, 4 failed)."""
        return any(m["Name"] == name and m["Status"] == status for m in self.ask("GET", "/v1/agent/members") or ())

    def healthy(self, nodes: int) -> bool:
        """Return whether the given number of nodes are passing and have sent their metadata."""
        health = self.ask("GET", "/v1/health/state/passing") or []
        catalog_nodes = self.ask("GET", "/v1/catalog/nodes") or []
        synced_nodes = [node for node in catalog_nodes if "consul-network-segment" in (node["Meta"] or {})]
        return (
            len({check["Node"] for check in health if check["CheckID"] == "serfHealth"}) == nodes == len(synced_nodes)
        )

    def put_keys(self, keys: Mapping[str, tuple[bytes, int]]) -> None:
        """Write any keys that do not exist yet."""
        for key, (value, flags) in keys.items():
            self.ask("PUT", f"/v1/kv/{key}?cas=0&flags={flags}", value)

    def register(self, *services: Mapping[str, Any], client: bool = True) -> None:
        """Register services with client1 (or server1) and wait until the catalog has them."""
        for service in services:
            self.ask("PUT", "/v1/agent/service/register", service, client=client)
        for service in services:
            self.until(
                f"{service} in the catalog", lambda s=service: self.ask("GET", f"/v1/catalog/service/{s['Name']}")
            )

    def hold(self, key: str) -> None:
        """Acquire the lock on a key."""
        if key in self.sessions:
            return
        self.sessions[key] = self.ask("PUT", "/v1/session/create", {"TTL": "600s"})["ID"]
        self.ask("PUT", f"/v1/kv/{key}?acquire={self.sessions[key]}&flags={LOCK_FLAGS}", b"")


WEB = {
    "Name": "web", "Tags": ["v1", "primary"], "Port": 80, "Meta": {"a": "b"}, "Check": {"TTL": "10m"},
}  # fmt: skip
API = {"Name": "api", "ID": "api-1", "Port": 9000, "Tags": ["t1", "t2"], "Meta": {"k": "v"}, "Address": "10.0.0.9"}


class NoAgents(Setup):
    """A setup without any agents."""

    def before(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Provide exactly the certificates that earlier runs created."""
        if run["argv"][1] == "tls":
            name = run["name"]
            have_ca = name not in ("tls-ca-create", "tls-cert-noca")
            ca = self.folder / "consul-agent-ca.pem"
            if have_ca and not ca.exists():
                subprocess.run(
                    [*self.program, "tls", "ca", "create"], cwd=self.folder, env=environment(), capture_output=True
                )
            elif not have_ca:
                ca.unlink(missing_ok=True)
                (self.folder / "consul-agent-ca-key.pem").unlink(missing_ok=True)
        return run


QUIET = "127.0.0.9"
QUIET_S = 7.0
"""An agent sends its first coordinate 15 s after its start."""
WITHOUT_COORDINATES = {"rtt", "rtt-one", "rtt-unknown"}


class Cluster(Setup):
    """Three servers and a client, without ACLs and connect."""

    _quiet_since = -QUIET_S

    def start(self) -> None:
        """Start all agents and wait until they have joined."""
        # Only server1 has -bootstrap-expect, so it starts the first election and becomes the leader.
        server = {"server": True, "connect": {"enabled": False}}
        self.launch("server1", 1, **server, bootstrap_expect=3)
        for number in (2, 3):
            self.launch(f"server{number}", number, **server, retry_join=["127.0.0.1"], retry_interval="1s")
        self.launch("client1", 4, retry_join=["127.0.0.1"], node_meta={"zone": "z1"}, retry_interval="1s")
        self.until("four healthy nodes", lambda: self.healthy(4))
        self.until("three WAN members", lambda: len(self.ask("GET", "/v1/agent/members?wan=1") or ()) == 3)
        self.until("three peers", lambda: len(self.ask("GET", "/v1/status/peers") or ()) == 3)
        self.until("the client knows the leader", lambda: self.ask("GET", "/v1/status/leader", client=True))
        self.until("and all members", lambda: len(self.ask("GET", "/v1/agent/members", client=True) or ()) == 4)
        self.lead()

    def lead(self) -> None:
        """Make server1 the leader, as it was in the recordings."""
        if (self.ask("GET", "/v1/status/leader") or "").startswith("127.0.0.1:"):
            return
        raise NotReady("server1 does not lead")

    def before(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Recreate the effects of the missing runs, and of manual steps taken during the recording."""
        name, command = run["name"], run["argv"][1]
        prepare = getattr(self, f"_before_{command.replace('-', '_')}", None)
        if prepare is not None:
            prepare(name, run["argv"])
        if name in WITHOUT_COORDINATES:
            return {**run, "env": {**run.get("env", {}), "CONSUL_HTTP_ADDR": f"{QUIET}:{HTTP_PORT}"}}
        return run

    def _before_rtt(self, name: str, _: list[str]) -> None:
        """Start a fresh server for the `rtt` runs that were recorded before any agent had sent a coordinate.

        A busy machine is too slow to reach them within the cluster's first seconds.
        """
        if name not in WITHOUT_COORDINATES or time.monotonic() - self._quiet_since < QUIET_S:
            return
        if "quiet" in self._agents:
            self.signal("quiet", signal.SIGKILL)
        self.launch("quiet", 9, node_name="server1", server=True, bootstrap=True, encrypt="")
        self._quiet_since = time.monotonic()
        self.until("the quiet one leads", lambda: self.ask("GET", "/v1/status/leader", at=QUIET))

    def _before_kv(self, name: str, argv: list[str]) -> None:
        if argv[2] in ("get", "export") and "imp" not in argv[-1]:
            self.ask("DELETE", "/v1/kv/app/b64")  # emptied by a run that pyconsul intentionally rejects
            self.put_keys(KEYS)
        if name in ("kv-get-imported", "kv-delete"):
            self.put_keys({"imp/a": (b"hello", 0), "imp/b": (b"", 0)})

    def _before_catalog(self, name: str, _: list[str]) -> None:
        if name.startswith("catalog-services") and name != "catalog-services":
            self.register(WEB, API, {"Name": "m1"}, {"Name": "m2"}, {"Name": "web2", "Tags": ["x"]})

    def _before_exec(self, _: str, argv: list[str]) -> None:
        if "-service=web" in argv:
            self.register(WEB)

    def _before_lock(self, name: str, _: list[str]) -> None:
        if name.startswith("lock-try"):
            self.hold("locks/held/.lock")

    def _before_maint(self, name: str, _: list[str]) -> None:
        if name != "maint-show-none":
            self.register(WEB)
        if name in ("maint-show", "maint-show-2"):
            self.ask("PUT", "/v1/agent/maintenance?enable=true&reason=testing", client=True)
            self.ask("PUT", "/v1/agent/service/maintenance/web?enable=false", client=True)
        if name == "maint-show-2":
            self.ask("PUT", "/v1/agent/service/maintenance/web?enable=true&reason=svc", client=True)

    def _before_watch(self, name: str, _: list[str]) -> None:
        self.ask("DELETE", "/v1/kv/?recurse")
        self.ask("PUT", "/v1/agent/service/maintenance/web?enable=false", client=True)
        self.ask("PUT", "/v1/agent/maintenance?enable=false", client=True)
        self.register(WEB)
        if name == "watch-event" and not self.ask("GET", "/v1/event/list?name=deploy"):
            self.ask("PUT", "/v1/event/fire/deploy", b"v1.2")
            self.until("the event", lambda: self.ask("GET", "/v1/event/list?name=deploy"))
        self.until("no maintenance", lambda: len(self.ask("GET", "/v1/health/checks/web") or ()) == 1)

    def _before_config(self, name: str, _: list[str]) -> None:
        if name in ("config-list", "config-read"):
            self.ask("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})

    def _before_snapshot(self, name: str, _: list[str]) -> None:
        if name == "snapshot-save":  # by then all keys had been deleted
            self.ask("DELETE", "/v1/kv/?recurse")

    def _before_operator(self, name: str, _: list[str]) -> None:
        if name == "autopilot-get-2":
            overrides = {"CleanupDeadServers": False, "MaxTrailingLogs": 500, "LastContactThreshold": "300ms"}
            body = {**overrides, "ServerStabilizationTime": "5s"}
            self.ask("PUT", "/v1/operator/autopilot/configuration", body)
        if name == "autopilot-state":  # a stall of 300 ms would show as a server that is not healthy
            path = "/v1/operator/autopilot/configuration"
            self.ask("PUT", path, {**self.ask("GET", path), "LastContactThreshold": "1m"})
            self.until("healthy servers", lambda: self.ask("GET", "/v1/operator/autopilot/health"))

    def _before_keyring(self, name: str, _: list[str]) -> None:
        """Prepare the keyring for runs that install, use, retire and remove a second key."""
        needs_key = name in ("keyring-use", "keyring-list-2", "keyring-remove-primary", "keyring-use-back",
                             "keyring-remove")  # fmt: skip
        primary = OTHER_KEY if name in ("keyring-list-2", "keyring-remove-primary", "keyring-use-back") else KEY
        if needs_key:
            self.ask("POST", "/v1/operator/keyring", {"Key": OTHER_KEY})
        self.ask("PUT", "/v1/operator/keyring", {"Key": primary})
        if not needs_key:
            self.ask("DELETE", "/v1/operator/keyring", {"Key": OTHER_KEY})

    # --- the end: one after the other goes -------------------------------------------------------------------------

    def _before_members(self, name: str, _: list[str]) -> None:
        stages = ("members-failed", "members-left", "members-pruned", "members-after-leave", "members-one-server")
        if name in stages:
            self._bring_to(stages.index(name) + 1)

    def _before_force_leave(self, name: str, _: list[str]) -> None:
        if name in ("force-leave-failed", "force-leave-prune"):
            self._bring_to(1 if name == "force-leave-failed" else 2)

    def _before_leave(self, name: str, _: list[str]) -> None:
        if name in ("leave-client", "leave-server"):
            self._bring_to(3 if name == "leave-client" else 5)

    def _bring_to(self, stage: int) -> None:
        """Advance the cluster to a stage of its shutdown.

        1: server3 has failed. 2: server3 was forced to leave. 3: server3 was pruned. 4: client1 has left. 5: server2
        has exited.
        """
        if self._agents["server3"].runs:
            # The recording shows the server as failed, before autopilot removed it.
            self.ask("PUT", "/v1/operator/autopilot/configuration", {"CleanupDeadServers": False})
            self.signal("server3", signal.SIGKILL)
        if stage == 1:
            self.until("server3 failed", lambda: self.member_is("server3", 4))
        if stage == 2:
            self.until("server3 failed or left", lambda: self.member_is("server3", 4) or self.member_is("server3", 3))
            self.ask("PUT", "/v1/agent/force-leave/server3")
            self.until("server3 left", lambda: self.member_is("server3", 3))
        if stage >= 3 and (
            self.member_is("server3", 3) or self.member_is("server3", 4) or self.member_is("server3", 1)
        ):
            self.until("server3 is gone", lambda: not self.member_is("server3", 1))
            self.ask("PUT", "/v1/agent/force-leave/server3?prune=1")
            self.until("server3 forgotten", lambda: not self.member_is("server3", 3))
        if stage >= 4:
            if self._agents["client1"].runs and not self.member_is("client1", 3):
                self.ask("PUT", "/v1/agent/leave", client=True)
            self.ended("client1")
            self.until("client1 left", lambda: self.member_is("client1", 3))
        if stage >= 5 and self._agents["server2"].runs:
            self.signal("server2", signal.SIGINT)


def environment() -> dict[str, str]:
    """Return the environment variables that all runs share."""
    inherited = {name: os.environ[name] for name in ("PATH", "HOME", "LANG", "TMPDIR") if name in os.environ}
    return {**inherited, "PYTHONPATH": str(ROOT), "CHECKPOINT_DISABLE": "1", PRESENT_VERSION_VARIABLE: RECORDED_VERSION}
