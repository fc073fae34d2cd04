"""Two enrolled sites under steady traffic, with Envoy's default settings: routine events go unnoticed."""

from __future__ import annotations

import http.client
import json
import socket
import sys
import threading
import time
from contextlib import closing

import pytest

from conformance.mesh.sites import ADMIN_PORT, LAN_PORT, EnrolledSite, wait_until_stable
from pyconsul_agent.tls import issuing
from tests.support.waiting import wait_for

DB, API = 9001, 9002
RESUME_S = 5.0
QUIET_S = 620
"""How long traffic continues after the last event. Envoy's default drain time is 600 s."""
LEAF_TTL_S = 240
WITH_SHORT_LEAVES = (
    sys.executable,
    "-c",
    "from pyconsul_agent.server.ca import settings; settings.LEAF_TTL_MIN = 0; "
    "from pyconsul_agent.__main__ import main; raise SystemExit(main())",
)
"""pyconsul without the minimum of one hour for `LeafCertTTL`, so that leaves expire during the test."""


class Traffic:
    """Calls from each site's `web`, on new connections and on one TCP connection that stays open."""

    def __init__(self, *sites):
        self.calls, self.failures = 0, []
        self._sites = sites
        self._sessions = {site.name: self._connect(site, DB) for site in sites}
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self):
        self._stopped.set()
        self._thread.join()
        for session in self._sessions.values():
            session.close()

    def _connect(self, site, port):
        connection = http.client.HTTPConnection(site.hosts["web"], port, timeout=10)
        connection.connect()
        connection.auto_open = 0  # otherwise a closed session would be replaced silently
        return connection

    def _run(self):
        while not self._stopped.wait(0.2):
            for site in self._sites:
                self._call(f"the open session of {site.name}", self._sessions[site.name], "/keep-alive")
                for port in (DB, API):
                    with closing(http.client.HTTPConnection(site.hosts["web"], port, timeout=10)) as connection:
                        self._call(f"port {port} of {site.name}", connection, "/")

    def _call(self, what, connection, path):
        self.calls += 1
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            status, body = response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            status, body = None, repr(error)
        if status != 200:
            self.failures.append((time.strftime("%T"), what, status, body))


def leaf_serials(sites):
    """Return the serial number of the leaf that each Envoy uses for new connections."""
    serials_by_proxy = {}
    for site in sites:
        for identity in site.hosts:
            certificates = json.loads(site.call(ADMIN_PORT, "/certs", at=identity))["certificates"]
            serials_by_proxy[site.name, identity] = {
                leaf["serial_number"] for context in certificates for leaf in context["cert_chain"]
            }
    return serials_by_proxy


def renew_leaves(sites, event):
    """Cause an event at each site, and wait until every Envoy has a new leaf."""
    before = leaf_serials(sites)
    for site in sites:
        event(site)
    wait_for_new_leaves(sites, before)


def wait_for_new_leaves(sites, before):
    wait_for(
        lambda: all(now - before[key] for key, now in leaf_serials(sites).items()),
        "new leaves",
        timeout_s=LEAF_TTL_S,
        every_s=1,
    )


def restart(site):
    site.agent.kill()
    site.agent.start()
    site.agent.wait_leader()


def rotate_root(site):
    config = {"PrivateKey": issuing.key_pem(issuing.make_key()), "LeafCertTTL": f"{LEAF_TTL_S}s"}
    site.api("PUT /v1/connect/ca/configuration", {"Provider": "consul", "Config": config})


def listener_updates(sites):
    pattern = "listener_manager.listener_(modified|in_place_updated|removed)"
    return {(site.name, identity): site.count(identity, pattern) for site in sites for identity in site.hosts}


def seconds_until_calls_resume(office, shop):
    """Stop the only gateway until the peer knows, start it again, and measure from when its port is open."""
    gateway = office.lab.envoys["office-gateway"]
    gateway.kill()
    wait_for(lambda: shop.api("GET /v1/health/connect/db?peer=office&passing") == [], "the gateway's check fails")
    assert all(shop.call(DB) != "db@office" and shop.call(API) != "api@office" for _ in range(8))
    gateway.start()
    wait_for(lambda: socket.create_connection((office.hosts["gateway"], LAN_PORT)).close() is None, "its port")
    started_at = time.monotonic()
    wait_for(lambda: (shop.call(DB), shop.call(API)) == ("db@office", "api@office"), "calls resume")
    return time.monotonic() - started_at


@pytest.mark.long
def test_traffic_survives_restarts_and_certificate_renewals(lab):
    sites = office, shop = [EnrolledSite(lab, name, WITH_SHORT_LEAVES) for name in ("office", "shop")]
    office.entry("service-defaults", "api", Protocol="http")
    office.peer_with(shop)
    office.export(["db", "api"], "shop")
    office.add_gateway()
    for name in ("db", "api"):
        office.intend(name, {"Name": "web", "Action": "allow"}, {"Name": "web", "Peer": "shop", "Action": "allow"})
        office.add(name)
    for site, peer in ((office, {}), (shop, {"DestinationPeer": "office"})):
        site.add("web", {DB: {"DestinationName": "db", **peer}, API: {"DestinationName": "api", **peer}})
        wait_until_stable(
            "the first calls", lambda site=site: (site.call(DB), site.call(API)), ("db@office", "api@office")
        )

    updates = listener_updates(sites)
    with closing(Traffic(*sites)) as traffic:
        for event in (restart, rotate_root, restart):
            renew_leaves(sites, event)
        wait_for_new_leaves(sites, leaf_serials(sites))  # the agents renew them before they expire
        time.sleep(QUIET_S)
    print(f"{traffic.calls} calls, failures: {traffic.failures}")
    assert traffic.failures == []
    assert listener_updates(sites) == updates

    resumed_s = seconds_until_calls_resume(office, shop)
    print(f"calls resumed {resumed_s:.1f} s after the gateway was back")
    assert resumed_s < RESUME_S
