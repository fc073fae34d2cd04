"""Common user operations, performed on one agent and observed from another: KV, locks, services, health and DNS."""

from __future__ import annotations

import base64
import socket
import threading
import time
from functools import partial
from typing import Any

from dnslib import DNSRecord

from tests.support.agents import Agent
from tests.support.processes import DNS_PORT
from tests.support.waiting import PATIENCE_S, becomes, until, wait_for

DNS_TIMEOUT_S = 3.0


def ask(agent: Agent, name: str, kind: str = "A") -> list[str]:
    """Query an agent's DNS and return the records as text. The result is empty if there is no reply."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(DNS_TIMEOUT_S)
        try:
            asker.sendto(DNSRecord.question(name, kind).pack(), (agent.address, DNS_PORT))
            reply = DNSRecord.parse(asker.recv(65536))
        except OSError:
            return []
    return [str(answer.rdata) for answer in reply.rr]


def key_value(through: Agent, server: Agent) -> None:
    """Write keys on one agent, read them on the other, and wait for a change."""
    label = f"through {through.name}:"
    assert through.send("/v1/kv/app/one", b"first") is True, f"{label} a key is written"
    row = (server.peek("/v1/kv/app/one") or [{}])[0]
    assert base64.b64decode(row.get("Value") or "") == b"first", f"{label} {server.name} has its value"
    modified = row.get("ModifyIndex", 0)
    assert through.send("/v1/kv/app/one?cas=1", b"x") is False, f"{label} an old index changes nothing"
    assert through.send(f"/v1/kv/app/one?cas={modified}", b"second") is True, f"{label} the right index does"
    server.send("/v1/kv/app/two?flags=7", b"\x00\xff")
    keys = through.peek("/v1/kv/app?keys")
    assert keys == ["app/one", "app/two"], f"{label} keys are listed"
    rows = through.peek("/v1/kv/app?recurse") or []
    assert [(r["Flags"], r["Value"]) for r in rows][1:] == [(7, "AP8=")], f"{label} values and flags are read"
    consistent = through.request("GET", "/v1/kv/app/one?consistent&raw")
    assert (consistent.status, consistent.body) == (200, "second"), f"{label} a consistent read"
    becomes(lambda: through.peek("/v1/kv/app/one?stale&raw"), "second", f"{label} a stale read")
    blocking(label, through, server)
    operations = [
        {"KV": {"Verb": "set", "Key": "app/three", "Value": "MQ=="}},
        {"KV": {"Verb": "get", "Key": "app/one"}},
    ]
    answer: Any = through.send("/v1/txn", operations)
    good = isinstance(answer, dict) and not answer["Errors"] and len(answer["Results"]) == 2
    assert good, (f"{label} a transaction", answer)
    assert through.request("DELETE", "/v1/kv/app?recurse").body is True, f"{label} a tree is deleted"
    assert server.request("GET", "/v1/kv/app?recurse").status == 404, f"{label} {server.name} has none of it"


def blocking(label: str, through: Agent, server: Agent) -> None:
    """Check that a write through one agent wakes a blocking query on the other."""
    index = through.request("GET", "/v1/kv/app/one").index
    found: list[Any] = []
    started = time.monotonic()

    def wait() -> None:
        answer = through.request("GET", f"/v1/kv/app/one?index={index}&wait=60s&raw")
        found.append((answer.body, time.monotonic() - started))

    waiter = threading.Thread(target=wait)
    waiter.start()
    time.sleep(0.7)
    server.send("/v1/kv/app/one", b"third")
    waiter.join()
    good = found and found[0][0] == "third" and 0.5 < found[0][1] < 30
    assert good, (f"{label} a blocking query returns at the write", found)


def sessions(through: Agent, server: Agent) -> None:
    """Check sessions and the locks that they hold."""
    label = f"through {through.name}:"
    made: Any = through.send("/v1/session/create", {"Name": "one", "LockDelay": "0s", "TTL": "30s"})
    session = made.get("ID", "") if isinstance(made, dict) else ""
    assert session, (f"{label} a session is created", made)
    listed = [row["ID"] for row in server.peek(f"/v1/session/node/{through.name}") or ()]
    assert listed == [session], f"{label} {server.name} lists it"
    assert through.send(f"/v1/kv/lock?acquire={session}", b"me") is True, f"{label} it takes a lock"
    other: Any = server.send("/v1/session/create", {"Name": "two"})
    assert server.send(f"/v1/kv/lock?acquire={other['ID']}", b"you") is False, "another session does not"
    renewed: Any = through.send(f"/v1/session/renew/{session}")
    assert isinstance(renewed, list) and renewed[0]["ID"] == session, (f"{label} it is renewed", renewed)
    assert through.send(f"/v1/session/destroy/{session}") is True, f"{label} it is destroyed"
    row = (server.peek("/v1/kv/lock") or [{}])[0]
    assert row.get("Session", "") == "", f"{label} the lock is free"
    assert server.send(f"/v1/kv/lock?acquire={other['ID']}", b"you") is True, "the other session takes it now"
    assert server.send(f"/v1/kv/lock?release={other['ID']}", b"you") is True, "and gives it back"


def services(through: Agent, server: Agent) -> None:
    """Check that the other agent sees a service's registration, health changes and deregistration."""
    label = f"service of {through.name}:"
    definition = {
        "ID": "web1", "Name": "web", "Tags": ["blue"], "Port": 8080, "Meta": {"version": "1"},
        "Check": {"CheckID": "web-ttl", "TTL": "60s", "Status": "critical"},
    }  # fmt: skip
    assert through.send("/v1/agent/service/register", definition) == "", f"{label} registered"
    rows = until(lambda: server.peek("/v1/catalog/service/web"), PATIENCE_S) or [{}]
    seen = {
        key: rows[0].get(key) for key in ("Node", "Address", "ServiceID", "ServiceTags", "ServicePort", "ServiceMeta")
    }
    wanted = {
        "Node": through.name, "Address": through.address, "ServiceID": "web1", "ServiceTags": ["blue"],
        "ServicePort": 8080, "ServiceMeta": {"version": "1"},
    }  # fmt: skip
    assert seen == wanted, f"{label} in the catalog of {server.name}"
    assert (server.peek("/v1/catalog/services") or {}).get("web") == ["blue"], f"{label} listed by name"
    assert server.peek("/v1/health/service/web?passing") == [], f"{label} not passing yet"
    assert ask(server, "web.service.consul") == [], f"{label} not in DNS yet"
    assert through.send("/v1/agent/check/pass/web-ttl?note=good") == "", f"{label} its check is told to pass"
    found = wait_for(lambda: server.peek("/v1/health/service/web?passing"), f"{label} passing")
    if found:
        outputs = {c["CheckID"]: c["Output"] for c in found[0]["Checks"]}
        assert outputs.get("web-ttl") == "good", f"{label} with the note"
    filtered = server.peek("/v1/health/service/web?passing&tag=blue") or []
    assert len(filtered) == 1, f"{label} found by its tag"
    names(label, through, server)
    assert through.send("/v1/agent/check/fail/web-ttl") == "", f"{label} its check is told to fail"
    wait_for(lambda: server.peek("/v1/health/service/web?passing") == [], f"{label} not passing")
    assert through.send("/v1/agent/service/deregister/web1") == "", f"{label} deregistered"
    wait_for(lambda: server.peek("/v1/catalog/service/web") == [], f"{label} gone")


def names(label: str, through: Agent, server: Agent) -> None:
    """Check both agents' DNS, which uses stale reads."""
    for agent in (server, through):
        for what, question, wanted in (
            ("A", ("web.service.consul",), through.address),
            ("SRV", ("blue.web.service.consul", "SRV"), f"1 1 8080 {through.name}.node.dc1.consul."),
            ("node", (f"{through.name}.node.consul",), through.address),
        ):
            becomes(partial(ask, agent, *question), [wanted], f"{label} DNS of {agent.name}, {what}")


def external(through: Agent, server: Agent) -> None:
    """Check the catalog registration of a node that runs no agent."""
    node = {"Node": "ext", "Address": "10.1.1.1", "Service": {"Service": "db", "Port": 5432}}
    assert through.send("/v1/catalog/register", node) is True, "an external node is registered"
    rows = server.peek("/v1/catalog/service/db") or [{}]
    assert (rows[0].get("Node"), rows[0].get("ServicePort")) == ("ext", 5432), "its service is found"
    assert through.send("/v1/catalog/deregister", {"Node": "ext"}) is True, "it is deregistered"
    assert server.peek("/v1/catalog/service/db") == [], "it is gone"


def events(through: Agent, server: Agent) -> None:
    """Check that a user event from one agent reaches the other."""
    fired = through.send("/v1/event/fire/deploy", b"v2")
    assert isinstance(fired, dict) and fired.get("ID"), (f"{through.name} fires an event", fired)

    def heard() -> bool:
        rows = server.peek("/v1/event/list?name=deploy") or ()
        return [e["Payload"] for e in rows if e["ID"] == fired["ID"]] == ["djI="]

    wait_for(heard, f"{server.name} hears it")


def all_of(through: Agent, server: Agent) -> None:
    """Run all the checks in this module."""
    key_value(through, server)
    sessions(through, server)
    services(through, server)
    external(through, server)
    events(through, server)
