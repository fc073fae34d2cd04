"""Each message links to the page of its problem, and no name can lead that link anywhere else."""

import json

import pytest

from pyconsul_agent.app.settings import notifications_digest
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.ops.monitoring.notifications.driver import configured_receivers
from pyconsul_agent.ops.monitoring.notifications.messages import render, render_waiting
from pyconsul_agent.structs.notifications import FIRING, Incident, Problem
from tests.unit.config.option_table_support import load_options

UI = "https://consul.example.com/ui/"
SENDER = {"datacenter": "dc1", "sender": "s1"}


def options_with(**ui_config):
    return load_options({"notifications": [{"url": "https://example.com/hook"}], "ui_config": ui_config})


def incident(**fields):
    return Incident(id="1", problem=Problem(**{"kind": "service", "severity": "critical"} | fields))


def document(ui_url=UI, **fields):
    return json.loads(render("json", FIRING, incident(**fields), **SENDER, ui_url=ui_url).body)


@pytest.mark.parametrize(
    ("ui_config", "ui_url"),
    [
        ({}, ""),
        ({"external_url": "https://consul.example.com"}, UI),
        ({"external_url": "http://[::1]:8500/", "content_path": "/console/"}, "http://[::1]:8500/console/"),
        ({"external_url": "https://example.com/consul/ui"}, "https://example.com/consul/ui/"),
    ],
)
def test_address_without_a_path_gets_the_interfaces(ui_config, ui_url):
    assert configured_receivers(options_with(**ui_config))[0].ui_url == ui_url


@pytest.mark.parametrize(
    "url",
    [
        "consul.example.com",
        "javascript:alert(1)",
        "https://a:s3cr3t@b/",
        f"{UI}?token=s3cr3t",
        f"{UI}#login=s3cr3t",
        f"{UI}|x>",
        UI + "x" * 200,
    ],
)
def test_address_that_could_carry_a_secret_or_markup_is_refused(url):
    with pytest.raises(ConfigError, match=r"ui_config\.external_url") as raised:
        options_with(external_url=url)
    assert "s3cr3t" not in str(raised.value)


def test_servers_must_agree_on_the_address():
    assert notifications_digest(options_with(external_url=UI)) != notifications_digest(options_with())


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"name": "web"}, "services/web/instances"),
        ({"kind": "node", "name": "c1.example"}, "nodes/c1.example/health-checks"),
        ({"kind": "finding", "name": "disk-low", "node": "s1"}, "nodes/s1/health-checks"),
        ({"kind": "finding", "name": "no-leader"}, "overview"),
        ({"kind": "cluster", "name": "servers"}, "overview"),
        ({"kind": "http-route", "name": "shop"}, "config/http-route/shop"),
        ({"name": "a/b?c#d|e> <@f_\\"}, "services/a%2Fb%3Fc%23d%7Ce%3E%20%3C%40f%5F%5C/instances"),
        *(({"name": name}, "overview") for name in ("..", "../../v1/kv", "/a", "a//b", "a\n", "\udc80", "é" * 100)),
    ],
)
def test_link_leads_to_the_problems_page_or_else_the_overview(fields, path):
    assert document(**fields)["URL"] == f"{UI}dc1/{path}"


def test_json_has_the_same_fields_without_an_address():
    assert document(ui_url="", name="web") == document(name="web") | {"URL": ""}


@pytest.mark.parametrize(("form", "size_max"), [("slack", 2000), ("ntfy", 4096)])
@pytest.mark.parametrize("count", [1, 100])
def test_texts_keep_their_links_whole_and_their_size(form, size_max, count):
    details = ("x" * 5000,)
    incidents = [incident(name=f"{number}{'y' * 200}", summary="It fails.", details=details) for number in range(count)]
    message, sent = render_waiting(form, incidents, **SENDER, ui_url=UI)
    links = [f"{UI}dc1/services/{each.problem.name}/instances" for each in incidents[:sent]]
    text = json.loads(message.body)["text"] if form == "slack" else message.body.decode()
    assert [line for line in text.splitlines() if "://" in line] == links
    assert (len(text.encode()) < size_max, sent > 1) == (True, count > 1)
    if form == "slack":
        plain, marked_up = (block["text"] for block in json.loads(message.body)["blocks"])
        assert (plain["type"], marked_up["text"]) == ("plain_text", "\n".join(f"<{link}>" for link in links))
