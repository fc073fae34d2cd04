"""Who changed what and why, the kinds `config` and `acl`, and selection by time, at whole agents in virtual time."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import ANY

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.structs.raft import EntryType
from pyconsul_agent.wire.raft import decode_chunk_info
from tests.support.acl_cluster import ROOT, rule, simulate
from tests.support.issuer import Issuer
from tests.support.journal_api import ALL_KINDS, ALL_VALUES, get_changes, instance, journal_files, present, restart

WRITES_ALL = (
    rule("key_prefix", "", "write") + rule("node_prefix", "", "write") + rule("session_prefix", "", "write")
    + 'service_prefix "" { policy = "write" intentions = "write" }\nacl = "write"\n'
)  # fmt: skip


async def get_accessor(api, secret):
    return (await api.ok("GET /v1/acl/token/self", token=secret))["AccessorID"]


def subject(row):
    return row["Kind"], row["Action"], row.get("Key") or row.get("CheckID") or row.get("ServiceID") or row.get("Name")


@pytest.mark.gate
def test_writes_of_deleted_token_are_searchable_after_restart():
    async def scenario(site):
        server = await site.server(history=ALL_VALUES, connect={"enabled": True}, limits={"kv_max_value_size": 2**20})
        client = await site.client(server)
        leaked_secret = await server.token(WRITES_ALL, Description="build machine")
        accessor, entries = await get_accessor(server, leaked_secret), []
        site.cluster.probes.applied.append(lambda node, entry, _: entries.append(entry))

        async def write(line, body=None, api=server):
            await server.ok("PUT /v1/kv/of-others", line)
            return await api.ok(line, body, token=leaked_secret)

        reader, writer = await open_stream(site.env.net, server.node.ip, HTTP_PORT)
        for number in range(4):  # on one connection, the later ones take the shortcut for single keys
            head = (
                f"PUT /v1/kv/plain/{number} HTTP/1.1\r\nHost: h\r\nX-Consul-Token: {leaked_secret}\r\nContent-Length: 1"
            )
            writer.write(f"{head}\r\n\r\nv".encode())
            await reader.readuntil(b"true")
        writer.close()
        await write("PUT /v1/kv/forwarded", "v", client)
        await write("PUT /v1/kv/in-pieces", "v" * 600_000)
        await write("PUT /v1/txn", [{"KV": {"Verb": "delete", "Key": "plain/0"}}])
        await write("PUT /v1/agent/service/register", {"Name": "backdoor"}, client)
        await asyncio.sleep(2)
        session = (await write("PUT /v1/session/create"))["ID"]
        await write(f"PUT /v1/kv/lock?acquire={session}")
        await write(f"PUT /v1/session/destroy/{session}")
        await write("PUT /v1/connect/intentions/exact?source=backdoor&destination=db", {"Action": "allow"})
        second_token = await write("PUT /v1/acl/token", {"Description": "second key"})
        await server.revoke(leaked_secret)
        await server.ask("GET /v1/snapshot")
        await restart(site, server)

        response = await client.ok(f"GET /v1/changes?{ALL_KINDS}&actor={accessor}&values")
        assert [subject(row) for row in response["Changes"]] == [
            *(("kv", "create", key) for key in ("plain/0", "plain/1", "plain/2", "plain/3", "forwarded", "in-pieces")),
            ("kv", "delete", "plain/0"), ("service", "create", "backdoor"), ("kv", "lock", "lock"),
            ("kv", "release", "lock"), ("config", "create", "db"), ("acl", "create", "second key"),
        ]  # fmt: skip
        assert not response["Unattributed"] and response["Changes"][-3]["PreviousSession"] == session
        assert [subject(row) for row in await get_changes(client, f"kind=acl&name={accessor}")] == [
            ("acl", "create", "build machine"), ("acl", "delete", "build machine"),
        ]  # fmt: skip
        changes_json = json.dumps(await get_changes(server, f"{ALL_KINDS}&values")).encode()
        stored_bytes = b"".join([changes_json, *(inode.data for inode in journal_files(server).values())])
        notes = b"".join(entry.extensions or b"" for entry in entries if entry.type == EntryType.COMMAND)
        assert accessor.encode() in notes
        assert not [
            secret
            for secret in (ROOT, leaked_secret, second_token["SecretID"])
            if secret.encode() in stored_bytes + notes
        ]

    simulate(scenario)


def test_history_names_leader_tasks_but_hides_token_actors_without_acl_read():
    async def scenario(site):
        api = await site.server()
        session = (await api.ok("PUT /v1/session/create", {"TTL": "10s"}))["ID"]
        await api.ok(f"PUT /v1/kv/lock?acquire={session}")
        await asyncio.sleep(25)
        root, reader = await get_accessor(api, ROOT), await api.token(rule("key_prefix", "", "read"))
        assert [row["Actor"] for row in await get_changes(api, "key=lock")] == [root, "leader:session-timers"]
        assert [row["Actor"] for row in await get_changes(api, "", token=reader)] == ["hidden", "leader:session-timers"]
        assert {row["Actor"] for row in await get_changes(api, "kind=check")} == {"leader:members"}
        assert (await get_changes(api, "kind=acl"))[0]["Actor"] == "leader:establish"
        assert await get_changes(api, "kind=acl", token=reader) == []
        assert (await api.said(f"GET /v1/changes?actor={root}", token=reader))[0] == 403

    simulate(scenario)


def test_actor_search_reports_unattributed_changes():
    async def scenario(site):
        api = await site.server(acl={"enabled": False})
        await api.ok("PUT /v1/kv/early", "v")
        await restart(site, api, acl={"enabled": True, "tokens": {"initial_management": ROOT}})
        index, root = await present(api), await get_accessor(api, ROOT)
        await api.ok("PUT /v1/kv/late", "v")
        response = await api.ok(f"GET /v1/changes?kind=kv&actor={root}")
        assert [row["Key"] for row in response["Changes"]] == ["late"] and response["Unattributed"]
        assert [(row["Key"], row["Actor"]) for row in await get_changes(api, "kind=kv&actor=unknown")] == [
            ("early", "unknown")
        ]
        for narrower in (f"index={index}", "key=late"):
            assert not (await api.ok(f"GET /v1/changes?kind=kv&actor={root}&{narrower}"))["Unattributed"]

    simulate(scenario)


def test_rows_include_changed_fields_and_check_output():
    async def scenario(site):
        api = await site.server()
        await instance(api, "ext", "web", output="fine")
        await instance(api, "ext", "web", "critical", "connection refused" + "x" * 2000)
        service = {"ID": "i", "Service": "web", "Port": 8080, "Tags": ["v2"]}
        await api.ok("PUT /v1/catalog/register", {"Node": "ext", "Address": "10.9.0.2", "Service": service})
        node, service_rows = (
            await get_changes(api, "node=ext&kind=node"),
            await get_changes(api, "node=ext&kind=service"),
        )
        assert [row["Action"] for row in node] == ["create", "update"] and "Fields" not in node[0]
        assert node[1]["Fields"] == [{"Name": "Address", "Old": "10.9.0.1", "New": "10.9.0.2"}]
        assert service_rows[-1]["Fields"] == [
            {"Name": "Tags", "Old": None, "New": ["v2"]},
            {"Name": "Port", "Old": 0, "New": 8080},
        ]
        outputs = [row.get("Output") for row in await get_changes(api, "node=ext&kind=check")]
        assert outputs[:2] == ["fine", ("connection refused" + "x" * 2000)[:1024]] and not any(outputs[2:])

    simulate(scenario)


def test_service_history_includes_checks_of_its_nodes_at_the_time():
    async def scenario(site):
        api = await site.server()

        async def host(status):
            check = {"CheckID": "disk", "Status": status}
            await api.ok("PUT /v1/catalog/register", {"Node": "ext", "Address": "10.9.0.1", "Check": check})

        await host("warning")
        await instance(api, "ext", "web")
        watch = asyncio.ensure_future(get_changes(api, f"service=web&node-checks&index={await present(api)}"))
        await asyncio.sleep(1)
        await host("critical")
        await api.ok("PUT /v1/catalog/deregister", {"Node": "ext", "ServiceID": "i"})
        await host("passing")
        assert [(row["CheckID"], row["Status"]) for row in await watch] == [("disk", "critical")]
        for query, statuses in (("&node-checks", ["critical"]), ("", [])):
            rows = await get_changes(api, f"service=web{query}")
            assert [row["Status"] for row in rows if row.get("CheckID") == "disk"] == statuses
        node_only_token = await api.token(rule("node_prefix", "", "read"))
        assert await get_changes(api, "service=web&node-checks", token=node_only_token) == []

    simulate(scenario)


def test_intention_change_has_actor_and_can_be_rolled_back():
    async def scenario(site):
        api = await site.server(connect={"enabled": True})
        index, exact = await present(api), "/v1/connect/intentions/exact?source=checkout&destination=tax"
        watch = asyncio.ensure_future(get_changes(api, f"index={index}&kind=config"))
        await asyncio.sleep(1)
        for action in ("allow", "deny"):
            await api.ok(f"PUT {exact}", {"Action": action})
        assert (await watch)[0]["Fields"] == [{"Name": "Sources.checkout", "Old": None, "New": "allow"}]
        assert await get_changes(api, f"index={index}&wait=1s") == []
        _, deny_row = await get_changes(api, "kind=config&type=service-intentions&name=tax&values")
        assert deny_row["Fields"] == [{"Name": "Sources.checkout", "Old": "allow", "New": "deny"}]
        assert deny_row["Entry"] | {"Hash": ANY} == await api.ok("GET /v1/config/service-intentions/tax")
        assert await api.ok(f"PUT /v1/config?cas={deny_row['Index']}", deny_row["Previous"]["Entry"]) is True
        assert (await api.ok(f"GET {exact}"))["Action"] == "allow"
        assert await get_changes(api, "kind=config", token=await api.token(rule("service", "web", "read"))) == []

    simulate(scenario)


def test_acl_rows_include_rules_but_not_auth_method_config():
    async def scenario(site):
        api = await site.server()
        token = await api.token(rule("key", "a", "read"))
        await api.change(token, rule("key", "a", "write"))
        policy, create_row, update_row = (await get_changes(api, "kind=acl"))[-3:]
        assert (policy["Type"], create_row["Type"]) == ("policy", "token")
        assert create_row["Fields"] == [{"Name": "Policies", "Old": None, "New": [policy["Name"]]}]
        assert update_row["Fields"] == [
            {"Name": "Rules", "Old": rule("key", "a", "read"), "New": rule("key", "a", "write")}
        ]
        config = {"JWTValidationPubKeys": [Issuer().public_key], "BoundIssuer": "private"}
        await api.ok("PUT /v1/acl/auth-method", {"Name": "m", "Type": "jwt", "Config": config})
        (method,) = await get_changes(api, "kind=acl&type=auth-method&values")
        assert {"Name": "Config"} in method["Fields"] and "private" not in json.dumps(method)

    simulate(scenario)


def test_changes_can_be_filtered_by_time_range_and_operation():
    async def scenario(site):
        api = await site.server()
        for line in ("PUT /v1/kv/a", "PUT /v1/kv/b", "DELETE /v1/kv/a", "PUT /v1/kv/c"):
            await api.ok(line, "v")
            await asyncio.sleep(10)
        for _ in range(2):  # from memory, then from files
            rows = await get_changes(api, "kind=kv")
            span = f"kind=kv&since={rows[1]['Time']}&until={rows[3]['Time']}"
            assert await get_changes(api, span) == await get_changes(api, f"{span}&newest") == rows[1:3]
            assert await get_changes(api, "kind=kv&op=delete") == [rows[2]]
            await api.ask("GET /v1/snapshot")
            await restart(site, api)
        for query in ("since=yesterday", "op=remove", "actor=", "name=tax", "prefix=a&prefix=b", "kind=acl&service=a"):
            assert (await api.said(f"GET /v1/changes?{query}"))[0] == 400, query

    simulate(scenario)


def test_actor_note_does_not_make_consul_1_10_drop_command():
    async def scenario(site):
        api, entries = await site.server(), []
        site.cluster.probes.applied.append(lambda node, entry, _: entries.append(entry))
        for line, body in (("kv/k", "v"), ("kv/k", "v" * 2**19), ("changes/forget?key=k", None)):
            await api.ok(f"PUT /v1/{line}", body)
        chunks = [decode_chunk_info(entry.extensions) for entry in entries if entry.extensions]
        assert [chunk.next_extensions for chunk in chunks] == [b""] * 4
        assert [row["Actor"] for row in await get_changes(api, "key=k")] == [await get_accessor(api, ROOT)] * 2

    simulate(scenario)


@pytest.mark.gate
def test_external_check_report_is_journaled_but_not_rolled_back():
    async def scenario(site):
        api = await site.server(history=ALL_VALUES, external_checks={"enabled": True})
        own_key, other = "_external-checks/reports/server", "_external-checks/reports/other"
        await api.ok(f"PUT /v1/kv/{other}", "{}")
        node = {"Node": "db", "Address": "10.9.0.1", "NodeMeta": {"external-node": "true"}}
        check = {"CheckID": "up", "Name": "up", "Definition": {"TCP": f"{api.node.ip}:{HTTP_PORT}", "Interval": "30s"}}
        await api.ok("PUT /v1/catalog/register", {**node, "Check": check})
        index = await present(api)
        await asyncio.sleep(200)
        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": other, "Value": "IHt9"}}])
        assert (await api.ok(f"GET /v1/kv/{own_key}"))[0]["ModifyIndex"] > index
        await api.ok(f"DELETE /v1/kv/{other}")
        rows = await get_changes(api, "prefix=_external-checks/reports/")
        assert [subject(row)[1:] for row in rows] == [("create", own_key), ("create", other), ("delete", other)]
        plan = await api.ok(f"PUT /v1/changes/rollback?prefix=&index={index}")
        assert (plan["Done"], plan["Steps"]) == (True, [])

    simulate(scenario)


def test_login_and_logout_record_their_actors(monkeypatch):
    async def scenario(site):
        api, issuer = await site.client(await site.server()), Issuer()
        monkeypatch.setattr("tests.support.issuer.time", SimpleNamespace(time=lambda: site.env.clock.wall_ns() / 10**9))
        await api.ok("PUT /v1/acl/auth-method", {"Name": "m", "Type": "jwt", "Config": issuer.config})
        await api.ok("PUT /v1/acl/binding-rule", {"AuthMethod": "m", "BindType": "service", "BindName": "web"})
        login_token = await api.ok(
            "POST /v1/acl/login", {"AuthMethod": "m", "BearerToken": issuer.jwt("web")}, token=""
        )
        await api.ok("POST /v1/acl/logout", token=login_token["SecretID"])
        rows = await get_changes(api, f"kind=acl&name={login_token['AccessorID']}")
        assert [(row["Action"], row["Actor"]) for row in rows] == [
            ("create", "acl:login"),
            ("delete", login_token["AccessorID"]),
        ]

    simulate(scenario)
