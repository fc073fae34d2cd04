"""The `config` commands, against an agent in this process."""

import json

import pytest

from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.sync import Agent
from tests.support.api_gateway import certificate, gateway, http_route, listener, route_rule, tcp_route
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.golden_support import CLOSED
from tests.unit.cli.versioned_support import consul

FIELDS_BY_KIND = {
    "api-gateway": gateway(listener("http", 80)),
    "exported-services": {"Name": "default", "Services": [{"Name": "web", "Consumers": [{"Peer": "east"}]}]},
    "file-system-certificate": {"Certificate": "/c.pem", "PrivateKey": "/k.pem"},
    "http-route": http_route("route", route_rule("web")),
    "inline-certificate": certificate("shop"),
    "jwt-provider": {"JSONWebKeySet": {"Local": {"Filename": "/keys.json"}}},
    "mesh": {"Name": "mesh"},
    "proxy-defaults": {"Name": "global"},
    "service-defaults": {"Name": "db"},
    "service-intentions": {"Sources": [{"Name": "api", "Action": "allow"}]},
    "service-splitter": {"Splits": [{"Weight": 100}]},
    "tcp-route": tcp_route("route", "db"),
}
WEB = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}


@pytest.fixture(scope="module")
def address():
    with Agent() as agent:
        yield str(agent.http)


@pytest.fixture
def write(address, tmp_path):
    """`write(entry)` writes an entry from `entry.json`, and returns the command's warnings."""

    def write_entry(entry):
        (tmp_path / "entry.json").write_text(json.dumps(entry))
        code, _, err = consul(address, "config", "write", tmp_path / "entry.json")
        assert code == 0, err
        return err

    return write_entry


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "sameness-group"])  # only Enterprise has it
def test_every_kind_is_written_listed_read_and_deleted(kind, address, write, tmp_path):
    write(WEB)
    entry = {"Kind": kind, "Name": "web"} | FIELDS_BY_KIND.get(kind, {})
    name = entry["Name"]
    assert write(entry) == ""
    assert name in consul(address, "config", "list", "-kind", kind)[1].split()
    assert json.loads(consul(address, "config", "read", "-kind", kind, "-name", name)[1])["Kind"] == kind
    deletion = consul(address, "config", "delete", "-filename", tmp_path / "entry.json")
    assert deletion == (0, f"Config entry deleted: {kind}/{name}\n", "")
    assert name not in consul(address, "config", "list", "-kind", kind)[1].split()


def test_delete_with_cas_needs_the_current_index(address, write):
    write(WEB)
    flags = ("-kind=service-defaults", "-name=web")
    index = json.loads(consul(address, "config", "read", *flags)[1])["ModifyIndex"]
    refusal = consul(address, "config", "delete", *flags, "-cas", "-modify-index", index + 1)
    assert refusal == (1, "", "Config entry not deleted: service-defaults/web\n")
    assert consul(address, "config", "delete", *flags, "-cas", "-modify-index", index)[0] == 0
    assert consul(address, "config", "read", *flags)[0] == 1


@pytest.mark.parametrize(
    ("flag", "error"),
    [
        ("-cas", "Must specify a -modify-index greater than 0 with -cas"),
        ("-modify-index=1", "Cannot specify -modify-index without -cas"),
        ("-filename=x", "filename can't be used with kind or name"),
    ],
)
def test_delete_refuses_conflicting_flags(flag, error):
    assert consul(CLOSED, "config", "delete", "-kind=mesh", "-name=mesh", flag) == (1, "", f"{error}\n")


def test_permissive_mode_gets_a_warning_and_can_be_listed(address, write):
    write(WEB)
    assert "WARNING: AllowEnabling" in write({"Kind": "mesh", "allow_enabling_permissive_mutual_tls": True})
    assert "WARNING: MutualTLSMode" in write({"Kind": "service-defaults", "Name": "old", "MutualTLSMode": "permissive"})
    listing = consul(address, "config", "list", "-kind=service-defaults", "-filter=MutualTLSMode == permissive")
    assert listing == (0, "old\n", "")


@pytest.mark.parametrize("words", [("list", "-filter=Name==web"), ("delete", "-name=web", "-cas", "-modify-index=1")])
def test_flags_that_consul_1_10_would_ignore_are_refused(words):
    code, _, err, requests = run_command(["config", *words, "-kind=service-defaults"], lambda *_: (404, b""))
    assert code == 1 and "Consul" in err
    assert [target for _, target, _ in requests] == ["/v1/agent/version"]
