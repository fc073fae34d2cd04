"""Replays a recorded DNS case against agent processes.

A case starts its agents with its configuration, makes its set-up calls over HTTP, sends its queries and compares the
replies with those of Consul.
"""

from __future__ import annotations

import http.client
import itertools
import json
import math
import re
import select
import shlex
import shutil
import signal
import socket
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from conformance.dns.replies import (
    SECTIONS,
    TYPE_NAMES,
    Json,
    diff_reply,
    make_opt_record,
    make_record,
    normalise_reply,
    opt_json,
    packet,
    text,
)
from pyconsul_agent.wire import dns
from tests.support.processes import AgentProcess
from tests.support.waiting import TimedOut, wait_for

CASES = Path(__file__).parents[1] / "golden/dns/cases"
HOST = "127.0.0.1"
PORT_NAMES = ("dns", "http", "serf_lan", "serf_wan", "server")
FIRST_PORT = 26_000
READY_S = 30.0
WAIT_S = 30.0
RELOAD_S = 1.5
"""The wait after a reload that should change nothing. If a change is expected, the test polls for it instead."""
MEASUREMENTS_MAX = 5
"""How often to time a reply that came too late. Stalls only add time, so the shortest measurement is used."""
BASE = {
    "node_name": "golden", "node_id": "11111111-2222-3333-4444-555555555555", "datacenter": "dc1", "server": True,
    "bootstrap": True, "bind_addr": HOST, "client_addr": HOST, "disable_update_check": True, "log_level": "warn",
    "performance": {"raft_multiplier": 1, "leave_drain_time": "0s"},
}  # fmt: skip

_ports = itertools.count(FIRST_PORT)


class SetupFailed(Exception):
    """A setup step failed, so the case cannot continue."""


def free_port() -> int:
    """Return the next port that is free for both TCP and UDP."""
    for port in _ports:
        with suppress(OSError), ExitStack() as stack:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                stack.enter_context(socket.socket(socket.AF_INET, kind)).bind((HOST, port))
            return port
    raise AssertionError("endless")


def merged(base: Json, extra: Json) -> Json:
    """Merge `extra` into `base` recursively. A value of None removes the key."""
    out = dict(base)
    for key, value in extra.items():
        out[key] = merged(out[key], value) if isinstance(value, dict) and isinstance(out.get(key), dict) else value
    return {key: value for key, value in out.items() if value is not None}


def filled(value: Any, names: dict[str, Any]) -> Any:
    """Substitute every `${name}`. A placeholder that is the entire string keeps its value's type."""
    if isinstance(value, dict):
        return {filled(key, names): filled(child, names) for key, child in value.items()}
    if isinstance(value, list):
        return [filled(child, names) for child in value]
    if not isinstance(value, str):
        return value
    match = re.fullmatch(r"\$\{([^}]+)\}", value)
    if match:
        return names.get(match[1], value)
    return re.sub(r"\$\{([^}]+)\}", lambda found: str(names.get(found[1], found[0])), value)


# --- the other DNS server -------------------------------------------------------------------------------------------


class Upstream:
    """An upstream resolver that runs in a thread and serves a case's answers."""

    def __init__(self, spec: Json) -> None:
        self.spec = spec
        self.seen: list[Json] = []
        self.port = free_port()
        self._stop_event = threading.Event()
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._udp.bind((HOST, self.port))
        self._tcp = socket.create_server((HOST, self.port))
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop_event.is_set():
            for ready in select.select([self._udp, self._tcp], [], [], 0.1)[0]:
                with suppress(OSError):
                    self._serve_tcp() if ready is self._tcp else self._serve_udp()

    def _serve_udp(self) -> None:
        data, peer = self._udp.recvfrom(65535)
        reply, delay_s = self._answer(data, "udp")
        if reply is not None:
            timer = threading.Timer(delay_s, self._udp.sendto, (reply, peer))
            timer.daemon = True
            timer.start()

    def _serve_tcp(self) -> None:
        connection, _ = self._tcp.accept()
        with connection:
            connection.settimeout(2)
            size = int.from_bytes(connection.recv(2), "big")
            reply, delay_s = self._answer(connection.recv(size), "tcp")
            time.sleep(delay_s)
            if reply is not None:
                connection.sendall(len(reply).to_bytes(2, "big") + reply)

    def _answer(self, data: bytes, transport: str) -> tuple[bytes | None, float]:
        query = dns.parse_message(data)
        assert query.question is not None
        name, type_ = query.question[0], TYPE_NAMES[query.question[1]]
        flags = [flag for flag, bit in (("rd", dns.RD), ("cd", dns.CD)) if query.flags & bit]
        entry: Json = {"name": name, "type": type_, "class": _class(query), "transport": transport, "flags": flags}
        for index, record in enumerate(query.additional):
            if record.type == dns.OPT:
                entry["edns"] = {**opt_json(record), "position": f"additional[{index}]"}
        self.seen.append(entry)
        rule = next((candidate for candidate in self.spec.get("rules", []) if _applies(candidate, entry)), {})
        if rule.get("drop"):
            return None, 0.0
        return dns.pack(self._message(query, entry, rule)), rule.get("delay", 0.0)

    def _message(self, query: dns.Message, entry: Json, rule: Json) -> dns.Message:
        name_records = [
            record for record in self.spec.get("records", []) if record["name"].lower() == entry["name"].lower()
        ]
        default = [
            record for record in name_records if record["type"] in (entry["type"], "CNAME") or entry["type"] == "ANY"
        ]
        default_rcode = "NOERROR" if name_records or "answer" in rule else self.spec.get("default", "NXDOMAIN")
        rcode = {"NOERROR": 0, "FORMERR": 1, "SERVFAIL": 2, "NXDOMAIN": 3, "NOTIMP": 4, "REFUSED": 5}
        flags = dns.QR | dns.RA | query.flags & (dns.RD | dns.CD) | rcode[rule.get("rcode", default_rcode)]
        flags |= sum(bit for flag, bit in (("tc", dns.TC), ("aa", dns.AA), ("ad", dns.AD)) if rule.get(flag))
        records = {"answer": default, **rule}
        sections = [[make_record(record) for record in records.get(section, [])] for section in SECTIONS]
        if "edns" in entry and rule.get("edns", True):
            sections[2].append(make_opt_record({"udp_size": 1400}))
        return dns.Message(query.id, flags, query.question, *sections)

    def stop(self) -> None:
        self._stop_event.set()
        self._thread.join()
        self._udp.close()
        self._tcp.close()


def _class(query: dns.Message) -> str:
    assert query.question is not None
    return {1: "IN", 3: "CH"}.get(query.question[2], "?")


def _applies(rule: Json, entry: Json) -> bool:
    return all(str(rule.get(key, entry[key])).lower() == entry[key].lower() for key in ("name", "type", "transport"))


# --- the agent ------------------------------------------------------------------------------------------------------


class Agent(AgentProcess):
    """One of a case's agents, with its configuration and ports."""

    def __init__(self, name: str, spec: Json, home: Path, names: dict[str, Any]) -> None:
        self.name, self.spec, self.names = name, spec, names
        self.ports = {port: free_port() for port in PORT_NAMES}
        self.home = home / name
        self.home.mkdir()
        names.update({f"{name}.{port}": number for port, number in self.ports.items()})
        agent_config = {"ports": self.ports, "data_dir": str(self.home / "data")}
        self.config = merged(merged(BASE, agent_config), spec.get("config", {}))
        super().__init__((), HOST, self.home / "log", http_port=self.ports["http"])

    def write(self, extra: Json) -> None:
        self.config = merged(self.config, extra)
        (self.home / "agent.json").write_text(json.dumps(filled(self.config, self.names)))

    def launch(self, command: str) -> None:
        self.write({})
        flags = filled(self.spec.get("flags", []), self.names)
        self.words = [*shlex.split(command), "agent", "-config-file", str(self.home / "agent.json"), *flags]
        self.start()

    def wait_ready(self, *, leader: bool, token: str) -> None:
        """Wait until the catalog has the node, its service and metadata or, without a leader, until DNS responds."""
        query = f"?token={token}" if token else ""
        end = time.monotonic() + READY_S
        while time.monotonic() < end and self.runs:
            with suppress(OSError, http.client.HTTPException):
                _, leader_address = self.http("GET", "/v1/status/leader")
                if not leader:
                    probe = packet({"name": "7f000001.addr.consul."})
                    wait_for(lambda p=probe: isinstance(exchange(self.ports["dns"], p, "udp", 1), bytes), what="DNS")
                    return
                _, node = self.http("GET", f"/v1/catalog/node/{self.config['node_name']}{query}")
                complete = isinstance(node, dict) and node["Node"]["Meta"]
                if leader_address and complete and ("consul" in node["Services"] or not self.config["server"]):
                    return
            time.sleep(0.1)
        raise SetupFailed("agent not ready: " + "\n".join(self.log().splitlines()[-10:]))

    def http(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        body_text = body if isinstance(body, str) or body is None else text(body)
        reply = self.call(method, path, None if body_text is None else body_text.encode(), timeout_s=30)
        try:
            return reply.status, reply.json()
        except ValueError:
            return reply.status, reply.body.decode("utf-8", "replace")

    def end(self) -> None:
        """Stop the agent. A client leaves gracefully, which a single server does not need to do."""
        if self.config["server"]:
            self.kill()
        else:
            self.stop()


def exchange(port: int, data: bytes, transport: str, wait_s: float) -> bytes | str:
    """Send a query and return the reply, or the reason why there was none."""
    kind = socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM
    with socket.socket(socket.AF_INET, kind) as client:
        client.settimeout(wait_s)
        try:
            client.connect((HOST, port))
            if transport == "udp":
                client.send(data)
                return client.recv(65535)
            client.sendall(len(data).to_bytes(2, "big") + data)
            buffer = b""
            while len(buffer) < 2 or len(buffer) < 2 + int.from_bytes(buffer[:2], "big"):
                chunk = client.recv(65535)
                if not chunk:
                    return "closed"
                buffer += chunk
            return buffer[2:]
        except TimeoutError:
            return "timeout"
        except ConnectionError:
            return "closed"


# --- a case ---------------------------------------------------------------------------------------------------------


class Case:
    """The replay of one recorded case."""

    def __init__(self, recording: Json, command: str) -> None:
        self.recorded, self.command = recording, command
        self.names: dict[str, Any] = {}
        self.saved: dict[str, str] = {}
        self.pools: dict[str, list[Json]] = {}
        self.agents: dict[str, Agent] = {}
        self.upstreams: dict[str, Upstream] = {}
        self.queries = 0
        self._reloading = False
        self.problems: list[str] = []
        self.unexpected: dict[int, Json] = {}
        """The results that differ from the recording, by step number, in the form of `expect`."""
        self.error = ""
        """Why the case stopped before its last step."""
        self._result: Json = {}

    def run(self) -> list[str]:
        """Replay the case and return the problems as lines of text."""
        home = Path(tempfile.mkdtemp(prefix="dns-golden-"))
        try:
            self._prepare(home)
            for number, step in enumerate(self.recorded["steps"]):
                lines = self._step(step, filled({k: v for k, v in step.items() if k != "expect"}, self.names))
                if lines:
                    self.unexpected[number] = self._result
                    self.problems.append(f"step {number}: {text(step.get('dns') or step.get('http') or '')}")
                    self.problems += [f"    {line}" for line in lines]
        except (SetupFailed, OSError, http.client.HTTPException) as error:
            self.error = f"{type(error).__name__}: {error}"
            self.problems.append(self.error)
        finally:
            for server in (*self.agents.values(), *self.upstreams.values()):
                server.stop()
            shutil.rmtree(home, ignore_errors=True)
        return self.problems

    def _prepare(self, home: Path) -> None:
        for name, spec in self.recorded.get("upstreams", {}).items():
            self.upstreams[name] = Upstream(spec)
            self.names[f"upstream.{name}"] = f"{HOST}:{self.upstreams[name].port}"
        self.names["closed"] = f"{HOST}:{free_port()}"
        for name, spec in (self.recorded.get("agents") or {"a": self.recorded}).items():
            self.agents[name] = Agent(name, spec, home, self.names)
        for agent in self.agents.values():
            agent.launch(self.command)
        for agent in self.agents.values():
            agent.wait_ready(leader=not self.recorded.get("no_leader"), token=self.recorded.get("token", ""))

    def _step(self, step: Json, live: Json) -> list[str]:
        agent = self.agents[live.get("agent") or next(iter(self.agents))]
        want = step.get("expect", {})
        if "http" in live:
            return self._http(agent, live, want)
        if "wait" in live:
            self._wait(agent, *live["wait"])
        elif "sleep" in live:
            time.sleep(live["sleep"])
        elif "reload" in live:
            agent.write(step["reload"])
            agent.signal(signal.SIGHUP)
            self._reloading = True
            time.sleep(RELOAD_S)
        elif "upstream_log" in live:
            upstream = self.upstreams[live["upstream_log"]]
            queries, upstream.seen = upstream.seen, []
            self._result = {"queries": queries}
            return diff_reply(want, self._result)
        elif "spread" in live:
            return self._spread(agent, live, want)
        elif "dns" in live:
            if self._reloading:
                with suppress(TimedOut):  # the query below reports what still differs
                    wait_for(lambda: not self._query(agent, live, want), timeout_s=WAIT_S, tolerate=())
                self._reloading = False
            return self._query(agent, live, want)
        return []

    def _query(self, agent: Agent, live: Json, want: Json) -> list[str]:
        spec = live["dns"]
        if want.get("outcome") != "timeout":  # a short wait is only used when no reply is expected
            spec = {**spec, "wait": WAIT_S}
        actual = self._result = self._send_query(agent, spec)
        if "label" in live:
            self.pools[live["label"]] = actual.get("answer", [])
            self.pools[f"{live['label']}.additional"] = actual.get("additional", [])
        return diff_reply(want, actual, live.get("match"), self.pools)

    def _http(self, agent: Agent, live: Json, want: Json) -> list[str]:
        status, body = 0, None
        times = live.get("times")
        for i in range(1, (times or 1) + 1):
            call = json.dumps(live["http"])
            if times:
                for mark, value in (("{i}", i), ("{hi}", i // 250), ("{lo}", i % 250), ("{i3}", f"{i:03}")):
                    call = call.replace(mark, str(value))
            status, body = agent.http(*json.loads(call))
        for name, member in live.get("save", {}).items():
            if isinstance(body, dict) and member in body:
                self.names[name], self.saved[body[member]] = body[member], f"${{{name}}}"
        self._result = {"status": status}
        expected = want.get("status")
        return [] if status == expected else [f"status {status}, not {expected}: {str(body)[:120]}"]

    def _wait(self, agent: Agent, path: str, entries: int) -> None:
        def is_complete() -> bool:
            status, body = agent.http("GET", path)
            return status == 200 and body is not None and len(body) == entries

        wait_for(
            is_complete,
            f"{path} has {entries} entries",
            timeout_s=WAIT_S,
            detail=lambda: agent.http("GET", path),
            error=SetupFailed,
            tolerate=(),
        )

    def _send_query(self, agent: Agent, spec: Json) -> Json:
        self.queries += 1
        id_ = 1 + self.queries % 65_000
        low, high = spec.get("elapsed", (0, math.inf))
        for _ in range(MEASUREMENTS_MAX):
            started_at = time.monotonic()
            reply = exchange(agent.ports["dns"], packet(spec, id_), spec.get("transport", "udp"), spec.get("wait", 8))
            if (elapsed_s := time.monotonic() - started_at) <= high:
                break
        if isinstance(reply, str):
            actual: Json = {"outcome": reply}
        else:
            ports = {
                port: f"${{{case_agent.name}.{name}}}"
                for case_agent in self.agents.values()
                for name, port in case_agent.ports.items()
            }
            actual = normalise_reply(reply, spec, id_, ports=ports)
        if "elapsed" in spec:
            actual["elapsed"] = "as expected" if low <= elapsed_s <= high else f"{elapsed_s:.2f} s"
        serialized = json.dumps(actual)
        for value, name in self.saved.items():
            serialized = serialized.replace(value, name)
        result: Json = json.loads(serialized)
        return result

    def _spread(self, agent: Agent, live: Json, want: Json) -> list[str]:
        """Repeat a query to see which records appear, how many are in each reply and whether their order varies."""
        replies = [self._send_query(agent, live["spread"]).get("answer", []) for _ in range(live.get("times", 60))]
        records = {text(record): record for reply in replies for record in reply}
        self._result = {
            "counts": sorted({len(reply) for reply in replies}),
            "order_varies": len({text(reply[:1]) for reply in replies}) > 1,
            "answer": list(records.values()),
        }
        return diff_reply(want, self._result)
