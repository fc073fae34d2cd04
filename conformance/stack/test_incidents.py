"""The pages on a leaked token and a stolen machine work as they are printed."""

import re

import pytest

from conformance.stack.recipes import complete_recipe
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

UUID = r"[0-9a-f-]{36}"


def enrolled_names(output):
    return sorted(re.findall(r"^(\S+) +(?:server|client) +(?:alive|absent) ", output, re.MULTILINE))


def until_stopped_as_removed(machine):
    wait_for(lambda: "this machine was removed" in machine.log(), f"{machine} is told")
    wait_for(lambda: machine.run("systemctl is-active pyconsul || echo stopped"), f"{machine} stops")


def test_leaked_token_runbooks_undo_writes_and_block_joins(enrolled):
    server, client, token = enrolled.servers[0], enrolled.client, enrolled.application_token()
    with complete_recipe("security-incidents", "Before you start", "A leaked token") as page:
        page.run("export", server)
        assert "all keys" in page.run("kv keep", server)
        enrolled.production.run("services register", client)
        for key in ("web/color", "web/planted"):
            assert client.call(f"PUT /v1/kv/{key}", b"wrong", token=token).status == 200
        server.write("leaked.token", token)

        accessor = {"ACCESSOR_ID": re.search(rf"AccessorID: +({UUID})", page.run("-self", server))[1]}
        page.run("token delete", server, accessor)
        assert client.call("PUT /v1/kv/web/color", b"again", token=token).status == 403
        rows = [line for line in page.run("history -actor", server, accessor).splitlines() if "web/" in line]
        assert [re.search(r"web/\w+", row)[0] for row in rows] == ["web/color", "web/color", "web/planted"]
        index = {"INDEX": str(int(re.search(r"(?:^| )(\d+) ", rows[1])[1]) - 1)}
        assert "web/planted" in page.run("-dry-run", server, index)
        page.run("-recurse web/", server, index)
        assert [(entry["Key"], entry["Value"]) for entry in enrolled.api("GET /v1/kv/web/?recurse")] == [
            ("web/color", "Ymx1ZQ==")
        ]

        leaked_token = enrolled.join_token("client")
        enrolled.join(early_joiner := enrolled.lan.add("early", "10.0.0.12"), leaked_token)
        early_joiner.power_off()
        assert "remain in the cluster: 1" in page.run("-revoke", server, {"PYC1-...": leaked_token})
        with pytest.raises(ValueError, match="was revoked"):
            enrolled.join(enrolled.lan.add("late", "10.0.0.13"), leaked_token)
        assert enrolled_names(page.run("cluster machines", server)) == ["c1", "early", "s1", "s2", "s3"]


def test_stolen_machines_are_locked_out_and_secrets_revoked(enrolled):
    program("openssl")
    (trusted_server, other, stolen), client = enrolled.servers, enrolled.client
    token, admin = enrolled.application_token(), enrolled.admin
    old_root = enrolled.api("GET /v1/connect/ca/roots")["ActiveRootID"]
    with complete_recipe("security-incidents", "Before you start", "A stolen machine") as page:
        page.run("export", trusted_server)
        page.run("remove c1", trusted_server)
        until_stopped_as_removed(client)
        client.power_off()
        assert trusted_server.call("GET /v1/acl/token/self", token=token).status == 200, "as the page warns"

        (accessor,) = re.findall(rf"^  ({UUID})  web$", page.run("remove s3", trusted_server), re.MULTILINE)
        until_stopped_as_removed(stolen)
        page.run("token delete", trusted_server, {"ACCESSOR_ID": accessor})
        output = page.run("history", trusted_server)
        assert re.search(r"policy.* web\b", output)
        assert enrolled_names(output) == ["s1", "s2"]
        page.run("set-config", trusted_server)
        page.run("rotate", trusted_server)
    for secret in (token, admin):
        assert trusted_server.call("GET /v1/acl/token/self", token=secret).status == 403
    (root,) = [ca_root for ca_root in enrolled.api("GET /v1/connect/ca/roots")["Roots"] if ca_root["Active"]]
    assert root["ID"] != old_root
    assert not root["IntermediateCerts"], "the old root has not signed it"
    enrolled.join(new := enrolled.lan.add("s4", "10.0.0.4"), enrolled.join_token("server"))
    enrolled.servers = [trusted_server, other, new]
    enrolled.until_well()
