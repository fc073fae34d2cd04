"""A command that reads an object and writes it back does not undo another client's change."""

import io
import json

import pytest

from pyconsul_agent.cli.http_api import API
from pyconsul_agent.cli.main import main
from tests.support.issuer import Issuer
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.settings_support import ROOT, open_site

ID = "11111111-1111-4111-8111-111111111111"
UPDATES = [
    *(f"{kind} update -id {ID}" for kind in ("token", "policy", "role", "binding-rule")),
    "auth-method update -name m",
]


def read_before_write(command, *, primary="", **fields):
    """Return the target of the request that comes directly before an update's write."""

    def respond(method, target, body, headers):
        if method == "PUT":
            return 500, b"the test ends here"
        if target.startswith("/v1/acl/replication"):
            return 200, {"SourceDatacenter": primary}
        return 200, {"Type": "jwt", **fields}

    *_, read, write = run_command(["acl", *command.split()], respond)[3]
    assert (write[0], write[1].partition("?")[0]) == ("PUT", read[1].partition("?")[0])
    return read[1]


@pytest.mark.parametrize("command", UPDATES)
def test_update_reads_from_the_leader_despite_stale(command):
    assert "stale" not in read_before_write(f"{command} -stale")


@pytest.mark.parametrize("kind", ["token", "policy", "role"])
def test_update_in_a_secondary_datacenter_reads_from_the_primary(kind):
    assert read_before_write(f"{kind} update -id {ID} -datacenter west", primary="east").endswith("?dc=east")


def test_update_of_a_local_token_stays_in_its_datacenter():
    assert read_before_write(f"token update -id {ID} -datacenter west", primary="east", Local=True).endswith("?dc=west")


def test_expose_does_not_replace_a_denial_that_a_follower_lacks():
    def respond(method, target, body, headers):
        if method == "PUT":
            return 200, True
        return (200, {"Action": "deny"}) if "intentions" in target and "stale" not in target else (404, b"")

    _, out, _, _ = run_command(["connect", "expose", "-stale", "-ingress-gateway=g", "-service=s", "-port=80"], respond)
    assert "denies the connection" in out


@pytest.mark.parametrize("kind", ["policy", "auth-method"])
def test_update_keeps_a_change_made_while_it_waits_for_input(kind, tmp_path):
    flag, text, create_flags = "-rules", 'acl = "read"', []
    if kind == "auth-method":
        flag, text, create_flags = "-config", json.dumps(Issuer().config), ["-type=jwt"]
    update = ["acl", kind, "update", "-name=shop"]

    class SlowInput(io.BytesIO):
        def read(self, size=-1):
            assert site.run(*update, "-description=theirs")[0] == 0
            return text.encode()

    with open_site(tmp_path) as site:
        assert site.run("acl", kind, "create", "-name=shop", flag, text, *create_flags)[0] == 0
        out = io.StringIO()
        environ = {"CONSUL_HTTP_ADDR": str(site.agent.http), "CONSUL_HTTP_TOKEN": ROOT}
        assert main([*update, flag, "-"], out=out, stdin=SlowInput(), environ=environ) == 0
    assert "theirs" in out.getvalue()


@pytest.mark.parametrize(("difference", "is_conflict"), [({"ModifyIndex": 999}, False), ({"Hash": "newer"}, True)])
def test_apply_compares_a_replica_with_the_primary_datacenter(difference, is_conflict, tmp_path, monkeypatch):
    read_json = API.json

    def read_in_secondary(api, call, **options):
        if call.path == "/v1/acl/replication":
            return {"SourceDatacenter": "dc1"}
        response = read_json(api, call, **options)
        return response | difference if call.query.get("dc") == "dc1" else response

    monkeypatch.setattr(API, "json", read_in_secondary)
    with open_site(tmp_path) as site:
        site.run("acl", "policy", "create", "-name=shop")
        site.write({"policies/shop.hcl": 'acl = "read"'})
        code, _, err = site.apply()
    assert (code, "Conflict" in err) == (int(is_conflict), is_conflict)
