"""The pages on setting up and operating a cluster work as they are printed."""

import re

import pytest

from conformance.stack.recipes import Recipe, complete_recipe
from conformance.stack.transcripts import Transcript
from tests.support.processes import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


def list_failures(answers):
    """All but successes."""
    assert answers["true"] > answers.total() / 2, answers
    return [answer for answer in answers.elements() if answer != "true"]


def alive_members(cluster):
    return {member["Name"] for member in cluster.api("GET /v1/agent/members") if member["Status"] == 1}


def test_production_guide_gives_application_exclusive_key_access(enrolled):
    program("dig")
    page, client = enrolled.production, enrolled.client
    assert "all is well" in page.run("troubleshoot", client)
    token = enrolled.application_token()
    page.run("services register", client)
    wait_for(lambda: client.run("dig +short @127.0.0.1 -p 8600 web.service.consul") == "10.0.0.11\n", "web in DNS")
    page.run("services deregister", client)
    assert page.left == []
    assert client.call("GET /v1/kv/web/color?raw", token=token).body == b"blue"
    assert client.call("PUT /v1/kv/web/color", b"red").status == 403
    assert client.call("PUT /v1/kv/bank/color", b"red", token=token).status == 403
    assert not client.path("/var/lib/pyconsul/admin.token").exists()
    with pytest.raises(ValueError, match=r"Failed to connect"):
        client.run("curl -sS http://10.0.0.1:8500/v1/status/leader")
    enrolled.until_status_passes()


def test_dnsmasq_resolves_server_addresses(enrolled):
    program("dig")
    client = enrolled.client
    flags = ("--keep-in-foreground", "--conf-file=/dev/null", "--conf-dir=/etc/dnsmasq.d", "--no-resolv", "--user=root")
    client.add_unit("dnsmasq", program("dnsmasq"), *flags)
    with complete_recipe("dns-forwarding") as page:
        page.write("/etc/dnsmasq.d/consul.conf", client)
        page.run("restart dnsmasq", client)
        output = wait_for(lambda: page.run("getent", client), "dnsmasq answers")
    for server in enrolled.servers:
        assert len(re.findall(rf"^{server.address}\b", output, re.MULTILINE)) == 2, output
    enrolled.until_status_passes()


def test_writes_continue_during_rolling_restart(enrolled):
    with (
        complete_recipe("operations", "Rolling restart") as page,
        enrolled.writes(enrolled.application_token()) as answers,
    ):
        enrolled.restart_servers(page)
    assert len(list_failures(answers)) <= 3, "only the write that is on its way through each server when it stops"
    assert [server.log().count("Consul agent running") for server in enrolled.servers] == [2, 2, 2]
    enrolled.until_status_passes()


def test_machine_that_reboots_in_maintenance_is_listed_but_no_problem(enrolled):
    server = enrolled.servers[0]
    page = (ROOT / "docs/guides/notifications.md").read_text()
    (enable, enabled), (disable, disabled) = re.findall(r"\$ sudo (pyconsul maint .*)\n +(.*)", page)
    assert enabled in server.run(enable)
    enrolled.client.run("systemctl stop pyconsul")
    wait_for(lambda: "Node c1 is away for maintenance." in server.run("pyconsul status"), "c1 is listed", every_s=1)
    enrolled.client.run("systemctl start pyconsul")
    assert disabled in wait_for(lambda: server.run(disable), "c1 is back", every_s=1)
    enrolled.until_status_passes()


def test_rotating_secrets_and_retiring_a_machine_leave_no_problem(enrolled):
    server = enrolled.servers[0]
    page = Transcript("enrollment", server, enrolled.admin)
    page.run("-ttl 8760h")
    for secret in ("gossip", "ca"):
        server.run(f"pyconsul cluster rotate {secret}")
    enrolled.until_status_passes()
    enrolled.client.power_off()
    wait_for(lambda: "c1" not in alive_members(enrolled), "c1 has failed", every_s=1)
    page.run("retire c1")
    enrolled.until_status_passes()


def test_upgrade_validates_config_as_enrolled_agent(enrolled):
    """The new program is the old one. test_upgrade.py begins with the last release."""
    first, client = enrolled.servers[0], enrolled.client
    with complete_recipe("upgrade") as page:
        page.run("snapshot save", first)
        assert "Index" in first.run("pyconsul snapshot inspect before-upgrade.snap")
        for machine in (*enrolled.servers, client):
            assert "Configuration is valid!" in page.run("validate", machine)
        enrolled.restart_servers(Recipe("operations", "Rolling restart"))
        client.run("systemctl restart pyconsul")
        assert re.search(r"^pyconsul \S+: c1, s1, s2, s3$", page.run("troubleshoot", first), re.MULTILINE)
        enrolled.until_status_passes()
        first.write("/etc/pyconsul.d/old.hcl", "bootstrap_expect = 3")
        with pytest.raises(ValueError, match="bootstrap_expect cannot be combined with enrollment"):
            page.run("validate", first)


def test_leader_replacement_keeps_writes_and_client_restarts_working(enrolled):
    old, staying, _ = enrolled.servers
    assert enrolled.leader() is old
    new, token, admin = enrolled.lan.add("s4", "10.0.0.4"), enrolled.application_token(), enrolled.admin
    with complete_recipe("operations", "Replacing a server") as page, enrolled.writes(token) as answers:
        page.run("install -retry-join", new, {"PYC1-server-...": page.run("cluster token", staying).strip()})
        page.run("list-peers", staying)
        page.run("transfer-leader", staying)
        page.run("install -remove", old)
        assert "Retired s1" in page.run("cluster retire", staying)
    enrolled.servers = [*enrolled.servers[1:], new]
    enrolled.until_well()
    assert len(list_failures(answers)) <= 1, "only the write that is on its way through the removed server"
    assert alive_members(enrolled) == {"s2", "s3", "s4", "c1"}
    assert enrolled.admin == admin
    enrolled.client.run("systemctl restart pyconsul")
    wait_for(lambda: enrolled.client.call("PUT /v1/kv/web/after", b"1", token=token).status == 200, "c1 is back")
    enrolled.until_well()
    enrolled.until_status_passes()


def test_last_server_recovers_data_and_accepts_new_servers(enrolled):
    (left, *lost_servers), client, token = enrolled.servers, enrolled.client, enrolled.application_token()
    assert enrolled.leader() is left, "so it has every write"
    assert client.call("PUT /v1/kv/web/color", b"blue", token=token).status == 200
    for server in lost_servers:
        server.power_off()
    wait_for(lambda: not enrolled.api("GET /v1/status/leader"), "the quorum is lost")
    with complete_recipe("recovery", "Recovering stopped servers") as page:
        page.run("operator recover", left)
        page.run("cluster retire", left)
    wait_for(lambda: client.call("GET /v1/kv/web/color?raw", token=token).body == b"blue", "the client reads again")
    enrolled.servers = [left, *(enrolled.lan.add(server.name, server.address) for server in lost_servers)]
    for server in enrolled.servers[1:]:
        enrolled.join(server, enrolled.join_token("server"))
    enrolled.until_well()
    assert client.call("PUT /v1/kv/web/color", b"green", token=token).status == 200


def test_backup_restores_cluster_on_new_server_and_client_rejoins(enrolled):
    lost_servers, client, token = enrolled.servers, enrolled.client, enrolled.application_token()
    assert client.call("PUT /v1/kv/web/color", b"blue", token=token).status == 200
    saves = wait_for(
        lambda: lost_servers[0].log().count("backup saved"), "the first backup"
    )  # or it may come amid the rotation
    lost_servers[0].run("pyconsul cluster rotate gossip")  # a backup follows, which spares the test an hour
    wait_for(lambda: lost_servers[0].log().count("backup saved") > saves, "a backup has the key")
    with (
        complete_recipe("backup", "The key", "Copying backups off the machine", "Reading keys from a backup") as page,
        complete_recipe("recovery", "Verifying a backup", "After losing all servers", "After a recovery") as restoring,
    ):
        page.run("cp /var/lib/pyconsul/backup.key", lost_servers[0])
        for server in lost_servers:
            server.power_off()
        new = enrolled.lan.add("s4", "10.0.0.4")
        assert "KVS" in page.run("snapshot inspect", new)
        page.run("kv export -backup", new)
        assert '"web/color"' in new.path("web.json").read_text()
        assert "web/" in restoring.run("-trial", new)
        restoring.run("install -init -restore", new)
        assert "have not returned: s1, s2, s3." in restoring.run("cluster recover", new)
        wait_for(lambda: client.call("GET /v1/kv/web/color?raw", token=token).body == b"blue", "the client returns")
        restoring.run("cluster retire", new)
        assert "new backups cannot be decrypted without it" in page.run("rotate backup", new)
    enrolled.servers = [new]
    enrolled.until_well()
    assert alive_members(enrolled) == {"s4", "c1"}
    assert client.call("PUT /v1/kv/web/color", b"green", token=token).status == 200
    enrolled.until_status_passes()
