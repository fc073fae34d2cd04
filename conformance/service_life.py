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
from tests.support.waiting import wait_for, wait_for_value

DNS_TIMEOUT_S = 3.0


def query_dns(agent: Agent, name: str, kind: str = "A") -> list[str]:
    """Query an agent's DNS and return the records as text. The result is empty if there is no reply."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(DNS_TIMEOUT_S)
        try:
            sock.sendto(DNSRecord.question(name, kind).pack(), (agent.address, DNS_PORT))
            reply = DNSRecord.parse(sock.recv(65536))
        except OSError:
            return []
    return [str(answer.rdata) for answer in reply.rr]


def key_value(client: Agent, server: Agent) -> None:
    """Write keys on one agent, read them on the other, and wait for a change."""
    label = f"through {client.name}:"
    assert client.send("/v1/kv/app/one", b"first") is True, f"{label} a key is written"
    row = (server.peek("/v1/kv/app/one") or [{}])[0]
    assert base64.b64decode(row.get("Value") or "") == b"first", f"{label} {server.name} has its value"
    modify_index = row.get("ModifyIndex", 0)
    assert client.send("/v1/kv/app/one?cas=1", b"x") is False, f"{label} an old index changes nothing"
    assert client.send(f"/v1/kv/app/one?cas={modify_index}", b"second") is True, f"{label} the right index does"
    server.send("/v1/kv/app/two?flags=7", b"\x00\xff")
    keys = client.peek("/v1/kv/app?keys")
    assert keys == ["app/one", "app/two"], f"{label} keys are listed"
    rows = client.peek("/v1/kv/app?recurse") or []
    assert [(r["Flags"], r["Value"]) for r in rows][1:] == [(7, "AP8=")], f"{label} values and flags are read"
    consistent = client.request("GET", "/v1/kv/app/one?consistent&raw")
    assert (consistent.status, consistent.body) == (200, "second"), f"{label} a consistent read"
    wait_for_value(lambda: client.peek("/v1/kv/app/one?stale&raw"), "second", f"{label} a stale read")
    check_blocking_query(label, client, server)
    operations = [
        {"KV": {"Verb": "set", "Key": "app/three", "Value": "MQ=="}},
        {"KV": {"Verb": "get", "Key": "app/one"}},
    ]
    answer: Any = client.send("/v1/txn", operations)
    succeeded = isinstance(answer, dict) and not answer["Errors"] and len(answer["Results"]) == 2
    assert succeeded, (f"{label} a transaction", answer)
    assert client.request("DELETE", "/v1/kv/app?recurse").body is True, f"{label} a tree is deleted"
    assert server.request("GET", "/v1/kv/app?recurse").status == 404, f"{label} {server.name} has none of it"


def check_blocking_query(label: str, client: Agent, server: Agent) -> None:
    """Check that a write through one agent wakes a blocking query on the other."""
    index = client.request("GET", "/v1/kv/app/one").index
    results: list[Any] = []
    started = time.monotonic()

    def wait() -> None:
        answer = client.request("GET", f"/v1/kv/app/one?index={index}&wait=60s&raw")
        results.append((answer.body, time.monotonic() - started))

    waiter = threading.Thread(target=wait)
    waiter.start()
    time.sleep(0.7)
    server.send("/v1/kv/app/one", b"third")
    waiter.join()
    woke_in_time = results and results[0][0] == "third" and 0.5 < results[0][1] < 30
    assert woke_in_time, (f"{label} a blocking query returns at the write", results)


def check_sessions(client: Agent, server: Agent) -> None:
    """Check sessions and the locks that they hold."""
    label = f"through {client.name}:"
    create_response: Any = client.send("/v1/session/create", {"Name": "one", "LockDelay": "0s", "TTL": "30s"})
    session = create_response.get("ID", "") if isinstance(create_response, dict) else ""
    assert session, (f"{label} a session is created", create_response)
    session_ids = [row["ID"] for row in server.peek(f"/v1/session/node/{client.name}") or ()]
    assert session_ids == [session], f"{label} {server.name} lists it"
    assert client.send(f"/v1/kv/lock?acquire={session}", b"me") is True, f"{label} it takes a lock"
    other: Any = server.send("/v1/session/create", {"Name": "two"})
    assert server.send(f"/v1/kv/lock?acquire={other['ID']}", b"you") is False, "another session does not"
    renew_response: Any = client.send(f"/v1/session/renew/{session}")
    assert isinstance(renew_response, list) and renew_response[0]["ID"] == session, (
        f"{label} it is renewed",
        renew_response,
    )
    assert client.send(f"/v1/session/destroy/{session}") is True, f"{label} it is destroyed"
    row = (server.peek("/v1/kv/lock") or [{}])[0]
    assert row.get("Session", "") == "", f"{label} the lock is free"
    assert server.send(f"/v1/kv/lock?acquire={other['ID']}", b"you") is True, "the other session takes it now"
    assert server.send(f"/v1/kv/lock?release={other['ID']}", b"you") is True, "and gives it back"


def check_services(client: Agent, server: Agent) -> None:
    """Check that the other agent sees a service's registration, health changes and deregistration."""
    label = f"service of {client.name}:"
    definition = {
        "ID": "web1", "Name": "web", "Tags": ["blue"], "Port": 8080, "Meta": {"version": "1"},
        "Check": {"CheckID": "web-ttl", "TTL": "60s", "Status": "critical"},
    }  # fmt: skip
    assert client.send("/v1/agent/service/register", definition) == "", f"{label} registered"
    rows = wait_for(lambda: server.peek("/v1/catalog/service/web"), f"{label} is in the catalog", tolerate=())
    actual = {
        key: rows[0].get(key) for key in ("Node", "Address", "ServiceID", "ServiceTags", "ServicePort", "ServiceMeta")
    }
    expected = {
        "Node": client.name, "Address": client.address, "ServiceID": "web1", "ServiceTags": ["blue"],
        "ServicePort": 8080, "ServiceMeta": {"version": "1"},
    }  # fmt: skip
    assert actual == expected, f"{label} in the catalog of {server.name}"
    assert (server.peek("/v1/catalog/services") or {}).get("web") == ["blue"], f"{label} listed by name"
    assert server.peek("/v1/health/service/web?passing") == [], f"{label} not passing yet"
    assert query_dns(server, "web.service.consul") == [], f"{label} not in DNS yet"
    assert client.send("/v1/agent/check/pass/web-ttl?note=good") == "", f"{label} its check is told to pass"
    passing_rows = wait_for(lambda: server.peek("/v1/health/service/web?passing"), f"{label} passing")
    if passing_rows:
        outputs = {c["CheckID"]: c["Output"] for c in passing_rows[0]["Checks"]}
        assert outputs.get("web-ttl") == "good", f"{label} with the note"
    tagged_rows = server.peek("/v1/health/service/web?passing&tag=blue") or []
    assert len(tagged_rows) == 1, f"{label} found by its tag"
    check_dns(label, client, server)
    assert client.send("/v1/agent/check/fail/web-ttl") == "", f"{label} its check is told to fail"
    wait_for(lambda: server.peek("/v1/health/service/web?passing") == [], f"{label} not passing")
    assert client.send("/v1/agent/service/deregister/web1") == "", f"{label} deregistered"
    wait_for(lambda: server.peek("/v1/catalog/service/web") == [], f"{label} gone")


def check_dns(label: str, client: Agent, server: Agent) -> None:
    """Check both agents' DNS, which uses stale reads."""
    for agent in (server, client):
        for description, question, expected in (
            ("A", ("web.service.consul",), client.address),
            ("SRV", ("blue.web.service.consul", "SRV"), f"1 1 8080 {client.name}.node.dc1.consul."),
            ("node", (f"{client.name}.node.consul",), client.address),
        ):
            wait_for_value(
                partial(query_dns, agent, *question), [expected], f"{label} DNS of {agent.name}, {description}"
            )


def external(client: Agent, server: Agent) -> None:
    """Check the catalog registration of a node that runs no agent."""
    node = {"Node": "ext", "Address": "10.1.1.1", "Service": {"Service": "db", "Port": 5432}}
    assert client.send("/v1/catalog/register", node) is True, "an external node is registered"
    rows = server.peek("/v1/catalog/service/db") or [{}]
    assert (rows[0].get("Node"), rows[0].get("ServicePort")) == ("ext", 5432), "its service is found"
    assert client.send("/v1/catalog/deregister", {"Node": "ext"}) is True, "it is deregistered"
    assert server.peek("/v1/catalog/service/db") == [], "it is gone"


def check_events(client: Agent, server: Agent) -> None:
    """Check that a user event from one agent reaches the other."""
    event = client.send("/v1/event/fire/deploy", b"v2")
    assert isinstance(event, dict) and event.get("ID"), (f"{client.name} fires an event", event)

    def heard() -> bool:
        rows = server.peek("/v1/event/list?name=deploy") or ()
        return [e["Payload"] for e in rows if e["ID"] == event["ID"]] == ["djI="]

    wait_for(heard, f"{server.name} hears it")


def check_all(client: Agent, server: Agent) -> None:
    """Run all the checks in this module."""
    key_value(client, server)
    check_sessions(client, server)
    check_services(client, server)
    external(client, server)
    check_events(client, server)
