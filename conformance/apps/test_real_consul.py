"""Elections, locks, live settings, `pick` and `WebService` against Consul 1.16.4, with ACLs that deny by default."""

from __future__ import annotations

import asyncio
import json
import queue

import pytest
from pydantic import BaseModel

from pyconsul_agent import (
    Check,
    Consul,
    ConsulError,
    LockLost,
    LockTimeout,
    NoInstance,
    PermissionDenied,
    WebService,
    sync,
)
from tests.support.waiting import PATIENCE_S, eventually, wait_for

pytestmark = pytest.mark.long

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
CONFIG = {
    "disable_update_check": True,
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}},
    "ports": {"grpc": -1, "grpc_tls": -1},
}
RULES = """
key_prefix "" { policy = "write" }
key "secret/capacity" { policy = "deny" }
service_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
"""


class Shop(BaseModel):
    """Settings with one key."""

    capacity: int = 1


@pytest.fixture
def agent(start, real_116, net, tmp_path):
    (tmp_path / "consul.json").write_text(json.dumps(CONFIG))
    return start(real_116, "real", f"{net}.1", "-dev", f"-config-file={tmp_path / 'consul.json'}")


@pytest.fixture
def admin(agent):
    def has_node():
        try:
            return admin.catalog.nodes()
        except ConsulError as error:
            raise OSError(error) from error

    with sync.Consul(f"{agent.ip}:8500", token=ROOT_TOKEN) as admin:
        wait_for(has_node, "the agent's node")
        admin.acl.create_policy("application", RULES)
        yield admin


@pytest.fixture
def client(agent, admin, tmp_path, monkeypatch):
    (tmp_path / "token").write_text(admin.acl.create_token(policies=["application"]).secret)
    monkeypatch.setenv("CONSUL_HTTP_ADDR", f"{agent.ip}:8500")
    monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(tmp_path / "token"))
    with sync.Consul() as client:
        yield client


def test_election_survives_session_loss_and_hands_over(client, admin):
    tokens = queue.SimpleQueue()
    first = client.election("jobs", "a", ttl=60, on_elected=lambda: tokens.put(first.fencing_token))
    with first:
        terms = [tokens.get(timeout=PATIENCE_S)]
        second = client.election("jobs", "b").__enter__()
        assert not second.wait_elected(0.5) and client.leader("jobs") == "a"
    try:
        assert second.wait_elected(10)  # sooner than the lock delay
        terms.append(second.fencing_token)
        admin.sessions.destroy(admin.kv.entry(second.key).session)
        terms.append(wait_for(lambda: second.fencing_token > terms[1] and second.fencing_token, "another term"))
    finally:
        second.__exit__()
    assert terms == sorted(set(terms))
    assert (client.leader("jobs"), admin.sessions.all()) == (None, [])


def test_lock_is_exclusive_and_reports_loss(client, admin):
    with client.lock("locks/a", interrupt=False) as first, pytest.raises(LockTimeout):
        client.lock("locks/a", timeout=0, interrupt=False).acquire()
    with pytest.raises(LockLost), client.lock("locks/a", interrupt=False) as second:
        assert second.fencing_token > first.fencing_token
        admin.sessions.destroy(second.session)
        assert second.wait_lost(PATIENCE_S)


def test_live_settings_track_changes_and_raise_on_denied_keys(client, admin):
    with client.live_settings(Shop, "shop") as settings:
        admin.kv.put("shop/capacity", "2")
        wait_for(lambda: settings.value.capacity == 2, "the new value")
        admin.kv.put("shop/capacity", "many")
        wait_for(lambda: settings.error, "the error")
        assert settings.value.capacity == 2
    admin.kv.put("secret/capacity", "2")
    with pytest.raises(PermissionDenied):
        client.live_settings(Shop, "secret")


def test_settings_reload_and_fencing_token_increases_after_restore(client, admin):
    admin.kv.put("shop/capacity", "2")
    snapshot = admin.send("GET", "/v1/snapshot").body
    admin.kv.put("shop/capacity", "3")
    with client.live_settings(Shop, "shop") as settings, client.election("jobs") as election:
        assert election.wait_elected(PATIENCE_S)
        before = election.fencing_token
        assert admin.send("PUT", "/v1/snapshot", snapshot).status == 200
        wait_for(lambda: settings.value.capacity == 2, "the restored value")
        wait_for(lambda: election.fencing_token > before, "a term with a higher token")


def test_web_service_survives_token_change_and_consul_outage(agent, client, admin, tmp_path):
    with pytest.raises(NoInstance):
        client.pick("web")
    service = WebService("web", address="10.0.0.1", port=80)
    with service.running():
        wait_for(lambda: admin.instances("web"), "the entry")
        old = client.send("GET", "/v1/acl/token/self").json()["AccessorID"]
        (tmp_path / "token").write_text(admin.acl.create_token(policies=["application"]).secret)
        admin.acl.delete_token(old)
        service.registration.set_status("critical")
        wait_for(lambda: not admin.instances("web"), "the critical status")
        service.registration.set_status("passing")
        wait_for(lambda: admin.instances("web"), "the passing status")
        assert client.pick("web") == ("10.0.0.1", 80)
        agent.kill()
        assert client.pick("web") == ("10.0.0.1", 80)


def test_new_code_drops_a_check_and_keeps_maintenance(client, admin):
    checks = [Check.ttl("1h"), Check.ttl("2h")]
    with WebService("web", checks=checks).running():
        assert admin.send("PUT", "/v1/agent/service/maintenance/web?enable=true").status == 200
        with WebService("web", checks=checks[:1]).running():
            assert set(admin.agent.checks()) == {"service:web", "service:web:2", "_service_maintenance:web"}


async def test_async_client_supports_services_elections_locks_and_settings(client):
    changes = asyncio.Queue()
    async with asyncio.timeout(PATIENCE_S), Consul() as consul:
        async with (
            WebService("web", address="10.0.0.1", port=80).lifespan(),
            consul.election("jobs") as election,
            consul.lock("locks/a") as lock,
            consul.live_settings(Shop, "shop", on_change=changes.put),
        ):
            await consul.kv.put("shop/capacity", "2")
            assert (await changes.get()).capacity == 2
            assert await election.wait_elected() and lock.held
            await eventually(lambda: consul.instances("web"))
            assert await consul.pick("web") == ("10.0.0.1", 80)
        assert (await consul.sessions.all(), await consul.agent.services()) == ([], {})
