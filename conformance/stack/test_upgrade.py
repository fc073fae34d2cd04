"""A secured cluster that runs the previous release is upgraded as the manual says, while an application uses it."""

import itertools
import json
import re
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

from conformance.stack.by_hand import set_up
from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.recipes import Recipe, complete_recipe
from conformance.stack.second_cluster import api, start_shop
from pyconsul_agent import sync
from pyconsul_agent.version import VERSION
from tests.support.processes import ROOT
from tests.support.releases import PREVIOUS_RELEASE, unpack_release
from tests.support.tiers import long_marks
from tests.support.waiting import wait_for

pytestmark = long_marks(in_release=True)

AS_OPERATOR = {"/var/lib/pyconsul/admin.token": "management.token"}
END = "the end"
WRITE_EVERY_S = 0.2
WAKE_S = 30
"""Shorter than a blocking query of the client, so a watcher that sleeps through a change is noticed."""


@pytest.fixture
def released(tmp_path):
    return unpack_release(PREVIOUS_RELEASE, tmp_path)


def start_cluster(lan, package):
    """Three servers and a client with ACLs, TLS and a gossip key. The client does not leave when it stops."""
    page = Recipe("by-hand")
    machines = [lan.add(name, f"10.0.0.{number}") for name, number in {"s1": 1, "s2": 2, "s3": 3, "c1": 11}.items()]
    first = machines[0]
    for machine in machines:
        machine.install(package)
    machines[-1].write("/etc/pyconsul.d/stay.hcl", "leave_on_terminate = false")
    page.run("quickstart", first)
    for machine in machines:
        set_up(page, machine)
    wait_for(lambda: first.call("GET /v1/status/leader").json(), "a leader")
    page.run("acl bootstrap", first)
    for machine in machines:
        page.run("-node-identity", first, {"$NODE": machine.name})
        for kind in ("agent", "dns"):
            machine.run(f"pyconsul acl set-agent-token -token-file management.token {kind} - < {machine}-{kind}.token")
    return machines


class Application:
    """A writer at each agent; a watcher and a reader of the journal at the client agent."""

    def __init__(self, consul, token, machines):
        self.consul, self.token, self.machines = consul, token, machines
        self.written = {machine: [] for machine in machines}
        self.watched, self.journal = [], []
        self.ended = threading.Event()
        self.start_index = consul.changes(prefix="app/").index

    def start(self, work, *arguments):
        """An error in the thread fails the test, as pytest's warning."""
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        thread.start()
        return thread

    def write(self, machine):
        for number in itertools.count():
            if self.ended.wait(WRITE_EVERY_S):
                return
            key = f"app/{machine}/{number}"
            with suppress(OSError):  # its agent restarts: the write is not acknowledged
                if machine.call(f"PUT /v1/kv/{key}", b"1", token=self.token).status == 200:
                    self.written[machine].append(key)

    def watch(self):
        for entry in self.consul.kv.watch("app/step"):
            self.watched.append(entry and entry.text)
            if self.watched[-1] == END:
                return

    def read_journal(self):
        for change in self.consul.watch_changes(self.start_index, prefix="app/"):
            self.journal.append(change)
            if change.key == "app/end":
                return

    def goes_on(self, step):
        """Writes through every agent succeed again, and the watcher wakes."""
        before = {machine: len(keys) for machine, keys in self.written.items()}
        wait_for(
            lambda: all(len(self.written[writer]) > before[writer] + 2 for writer in before), f"writes after {step}"
        )
        assert self.machines[-1].call("PUT /v1/kv/app/step", step.encode(), token=self.token).status == 200
        wait_for(lambda: self.watched[-1:] == [step], f"the watcher sees {step}", timeout_s=WAKE_S)


def test_upgrade_loses_no_write_lock_or_change(lan, released):
    """The cluster also goes back to its release, while the application keeps running."""
    *servers, client = machines = start_cluster(lan, released)
    first, restart = servers[0], Recipe("operations", "Rolling restart")
    admin = first.path("management.token").read_text().strip()
    rules = 'key_prefix "app/" { policy = "write" } session "c1" { policy = "write" }'
    token = first.run(
        "export CONSUL_HTTP_TOKEN_FILE=management.token\n"
        f"pyconsul acl policy create -name app -rules '{rules}' > /dev/null\n"
        "pyconsul acl token create -policy-name app | awk '/^SecretID/ {print $2}'"
    ).strip()

    def peers():
        raft_servers = first.call("GET /v1/operator/raft/configuration", token=admin).json()["Servers"]
        return {entry["Node"]: entry for entry in raft_servers}

    def leader():
        return wait_for(lambda: [entry for entry in servers if peers()[entry.name]["Leader"]], "a leader")[0]

    def hand_lead_to(server):
        first.run(
            f"pyconsul operator raft transfer-leader -token-file management.token -id {peers()[server.name]['ID']}"
        )
        wait_for(lambda: leader() is server, f"{server} leads")

    def switch(machine, package, version):
        machine.install(package)
        assert "Configuration is valid!" in page.run("validate", machine)
        if machine is client:
            client.run("systemctl restart pyconsul")
        else:
            restart.run("list-peers", machine, AS_OPERATOR)
            if machine is leader():
                restart.run("transfer-leader", machine)
            restart.run("systemctl restart", machine)
        application.goes_on(f"the switch of {machine} to {version}")

    def assert_writes_are_kept():
        """Return the keys acknowledged so far, once every server has them."""
        written_keys = set().union(*application.written.values())
        for server in servers:
            wait_for(
                lambda server=server: (
                    written_keys <= set(server.call("GET /v1/kv/app/?keys&stale", token=token).json())
                ),
                f"{server} has every acknowledged write",
            )
        return written_keys

    def switch_cluster(package, version):
        last = leader()
        first_follower, second_follower = (entry for entry in servers if entry is not last)
        switch(first_follower, package, version)
        for server in (first_follower, last):
            hand_lead_to(server)
            application.goes_on(f"the election of {server}")
        for machine in (second_follower, last, client):
            switch(machine, package, version)
        for machine in machines:
            wait_for(
                lambda machine=machine: "all is well" in page.run("troubleshoot", machine), "no finding", every_s=1
            )
        assert re.search(rf"^pyconsul {version}: c1, s1, s2, s3$", page.run("troubleshoot", first), re.MULTILINE)
        first.until_status_passes("-token-file management.token")

    wait_for(lambda: client.call("GET /v1/catalog/node/c1", token=admin).json(), "the client is in the catalog")
    with client.inside(), complete_recipe("upgrade") as page, ExitStack() as running:
        consul = running.enter_context(sync.Consul("http://127.0.0.1:8500", token=token))
        application = Application(consul, token, machines)
        running.callback(application.ended.set)
        lock = running.enter_context(consul.lock("app/lock", ttl="30s", interrupt=False))
        writers = [application.start(application.write, machine) for machine in machines]
        readers = [application.start(application.watch), application.start(application.read_journal)]
        application.goes_on("the start")

        page.run("snapshot save", first, AS_OPERATOR)
        switch_cluster(ROOT, VERSION)
        assert_writes_are_kept()
        switch_cluster(released, PREVIOUS_RELEASE)

        application.goes_on(END)
        application.ended.set()
        for writer in writers:
            writer.join()
        consul.kv.put("app/end", "")
        wait_for(lambda: not any(reader.is_alive() for reader in readers), "both readers see the end")
        written_keys = assert_writes_are_kept()
        assert written_keys - {entry.key for entry in application.journal} == set()
        indexes = [entry.index for entry in application.journal]
        assert indexes == sorted(set(indexes)), "each change once, in order"
        assert lock.held
        assert client.call("GET /v1/kv/app/lock", token=token).json()[0]["Session"] == lock.session
        assert client.call("PUT /v1/kv/other", b"1", token=token).status == 403
        assert client.call("PUT /v1/kv/app/anonymous", b"1").status == 403


def test_older_release_reads_current_log_and_snapshots(lan, released):
    *servers, client = start_cluster(lan, ROOT)
    admin = client.path("management.token").read_text().strip()
    assert client.call("PUT /v1/kv/in-snapshot", b"1", token=admin).status == 200
    for server in servers:
        wait_for(lambda server=server: server.call("GET /v1/kv/in-snapshot?stale", token=admin).status == 200)
        assert server.call("GET /v1/snapshot?stale", token=admin).status == 200
    assert client.call("PUT /v1/kv/in-log", b"1", token=admin).status == 200
    for server in servers:
        server.install(released)
        server.run("systemctl stop pyconsul")
        server.run("systemctl start pyconsul")
        wait_for(lambda server=server: server.call(f"PUT /v1/kv/{server}", b"1", token=admin).status == 200, "a write")
    client.install(released)
    client.run("systemctl restart pyconsul")
    for machine in (*servers, client):
        wait_for(
            lambda machine=machine: (
                machine.call("GET /v1/kv/?keys&stale", token=admin).json()
                == ["in-log", "in-snapshot", "s1", "s2", "s3"]
            ),
            f"{machine} has every key",
        )
        diagnosis = machine.call("GET /v1/status/diagnosis", token=admin).json()
        assert diagnosis["Release"] == PREVIOUS_RELEASE


RECEIVER = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode().strip(), flush=True)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass

HTTPServer(("10.0.0.11", 9000), Receiver).serve_forever()
"""
NOTIFICATIONS = 'notifications = [{ url = "http://10.0.0.11:9000/", after = "1s" }]'


def set_service_status(cluster, name, status):
    check = {"Name": name, "ServiceID": name, "Status": status}
    node = {"Node": "db-host", "Address": "192.0.2.10"}
    cluster.api("PUT /v1/catalog/register", {**node, "Service": {"Service": name, "Port": 5432}, "Check": check})


def test_open_incident_and_new_outages_survive_an_upgrade_and_a_rollback(lan, released):
    cluster = EnrolledCluster(lan, NOTIFICATIONS, package=released)
    cluster.client.start("receiver", sys.executable, "-c", RECEIVER)
    cluster.until_well()

    def messages(name):
        bodies = map(json.loads, cluster.client.log("receiver").splitlines())
        return list({body["ID"]: body["Status"] for body in bodies if body["Name"] == name}.values())

    def cause_outage(name):
        set_service_status(cluster, name, "critical")
        wait_for(lambda: messages(name), f"the outage of {name} is sent")

    def switch(servers, package):
        for server in servers:
            server.install(package)
            server.run("systemctl restart pyconsul")
            cluster.until_well()

    first, *others = cluster.servers
    cause_outage("before")
    switch([first], ROOT)
    cause_outage("mixed")
    switch(others, ROOT)
    cause_outage("upgraded")
    cause_outage("missing")
    cluster.api("PUT /v1/catalog/deregister", {"Node": "db-host", "ServiceID": "missing"})
    switch([first], released)
    cause_outage("mixed-again")
    switch(others, released)
    cause_outage("back")

    names = ("before", "mixed", "upgraded", "mixed-again", "back")
    for name in names:
        set_service_status(cluster, name, "passing")
    wait_for(lambda: all("resolved" in messages(name) for name in names), "every incident is resolved")
    assert [messages(name) for name in names] == [["firing", "resolved"]] * len(names)
    assert not any("task failed" in server.log() for server in cluster.servers)


def peer_with_shop(office):
    """Start a second cluster, export `db` to it, and return its server."""
    shop, _ = start_shop(office)
    token = office.api("POST /v1/peering/token", {"PeerName": "shop"})["PeeringToken"]
    api(shop, "POST /v1/peering/establish", {"PeerName": "office", "PeeringToken": token})
    exports = {"Services": [{"Name": "db", "Consumers": [{"Peer": "shop"}]}]}
    office.api("PUT /v1/config", {"Kind": "exported-services", "Name": "default", **exports})
    return shop


def test_upgrade_keeps_open_incidents_peerings_and_expiring_keys(lan, released):
    cluster = EnrolledCluster(lan, NOTIFICATIONS, package=released)
    client = cluster.client
    client.start("receiver", sys.executable, "-c", RECEIVER)
    cluster.until_well()
    shop = peer_with_shop(cluster)

    def messages():
        bodies = map(json.loads, client.log("receiver").splitlines())
        return [(body["Incident"], body["Status"]) for body in bodies if body["Name"] == "db"]

    def status_at_shop():
        instances = api(shop, "GET /v1/health/service/db?peer=office")
        return [check["Status"] for instance in instances for check in instance["Checks"]]

    set_service_status(cluster, "db", "critical")
    ((incident, _),) = wait_for(messages, "the incident opens")
    wait_for(lambda: status_at_shop() == ["critical"], "the peer imports the service")
    cluster.api("PUT /v1/kv-expiry/lease/long?expire-after=24h", "x")
    cluster.api("PUT /v1/kv-expiry/lease/short?expire-after=40s", "x")

    token = cluster.application_token()
    acknowledged_keys = []
    with cluster.writes(token) as responses:
        for machine in (*cluster.servers, client):
            machine.install(ROOT)
            machine.run("systemctl restart pyconsul")
            cluster.until_well()
            key = f"web/after-{machine}"
            wait_for(lambda key=key: client.call(f"PUT /v1/kv/{key}", b"1", token=token).status == 200, "a write")
            acknowledged_keys.append(key)
    assert responses["true"] > 0
    assert set(acknowledged_keys) <= set(cluster.api("GET /v1/kv/web/?keys"))

    assert messages() == [(incident, "firing")]
    set_service_status(cluster, "db", "passing")
    wait_for(lambda: messages()[1:], "the incident is resolved")
    assert messages() == [(incident, "firing"), (incident, "resolved")]
    wait_for(lambda: status_at_shop() == ["passing"], "the peering carries the change")
    wait_for(lambda: cluster.api("GET /v1/kv/lease/?keys") == ["lease/long"], "the short lease expires", timeout_s=90)
    assert [expiry["Key"] for expiry in cluster.api("GET /v1/kv-expiry/?recurse")] == ["lease/long"]
