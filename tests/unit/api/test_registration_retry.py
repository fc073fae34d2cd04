"""`registered` needs its agent at the start, unless it is asked to retry."""

import pytest

from pyconsul_agent import APIError, Consul, NoAnswer, PermissionDenied, sync
from pyconsul_agent.api import locality
from pyconsul_agent.api.errors import TokenNotFound
from pyconsul_agent.api.serving import registration as registration_module
from pyconsul_agent.api.serving.placement import Placement
from pyconsul_agent.primitives.bounded import BoundedCache
from tests.support.waiting import eventually, wait_for


def test_registration_needs_its_agent_by_default(consul):
    consul.kill()
    with sync.Consul(consul.url) as client, pytest.raises(NoAnswer), client.registered("worker"):
        pass


@pytest.mark.gate
def test_blocking_worker_starts_before_its_agent(consul):
    consul.kill()
    with sync.Consul(consul.url) as client, client.registered("worker", retry=True):
        consul.restart()
        wait_for(lambda: client.instances("worker"), "a passing instance")
    assert not consul.client.agent.services()


@pytest.mark.gate
async def test_async_worker_starts_before_its_agent(consul):
    async def is_passing():
        return bool(await consul.client.instances("worker"))

    await consul.kill()
    async with Consul(consul.url) as client, client.registered("worker", retry=True):
        await consul.restart()
        await eventually(is_passing)
    assert not await consul.client.agent.services()


def test_rejected_definition_is_not_retried(consul):
    with pytest.raises(APIError), consul.client.registered("worker", meta={"not a key": "1"}, retry=True):
        pass


@pytest.mark.consul(acl={"enabled": True, "default_policy": "deny"})
def test_denied_token_is_not_retried(consul):
    with sync.Consul(consul.url) as client, pytest.raises(PermissionDenied), client.registered("worker", retry=True):
        pass


@pytest.mark.gate
def test_status_that_is_set_before_the_agent_starts_is_registered(consul):
    consul.kill()
    with sync.Consul(consul.url) as client, client.registered("worker", retry=True) as registration:
        registration.set_status("warning", "warming up")
        consul.restart()
        wait_for(lambda: "warming up" in str(client.agent.checks()), "the status")


def test_each_kind_of_refusal_after_an_outage_is_logged_once(consul, caplog, monkeypatch):
    kinds = [NoAnswer("down"), TokenNotFound("ACL not found", 403), PermissionDenied("Permission denied", 403)]
    errors = [*kinds, APIError("No cluster leader", 500), *kinds]
    register = Placement.register

    async def fail_at_first(*arguments):
        if errors:
            raise errors.pop(0)
        await register(*arguments)

    monkeypatch.setattr(Placement, "register", fail_at_first)
    monkeypatch.setattr(registration_module, "POLL_S", 0.01)
    with sync.Consul(consul.url) as client, client.registered("worker", retry=True):
        wait_for(lambda: client.instances("worker"), "a passing instance")
    assert [record.args[1] for record in caplog.records if "cannot register" in record.msg] == kinds


@pytest.mark.parametrize(
    ("url", "options", "warning_count"),
    [
        ("192.0.2.1:8500", {"port": 80}, 1),
        ("http://agent.invalid:8500", {"port": 80}, 1),
        ("192.0.2.1:8500", {"port": 80, "address": "192.0.2.2"}, 0),
        ("192.0.2.1:8500", {}, 0),
        ("127.0.0.2:8500", {"port": 80}, 0),
        ("192.0.2.7:8500", {"port": 80}, 0),
        ("own.invalid:8500", {"port": 80}, 0),
        ("localhost:8500", {"port": 80}, 0),
        ("http://[::1]:8500", {"port": 80}, 0),
        ("unix:///nonexistent/agent.sock", {"port": 80}, 0),
    ],
)
def test_port_without_an_address_at_a_remote_agent_is_logged_once(url, options, warning_count, caplog, monkeypatch):
    async def refuse_without_sending(*_):
        raise PermissionDenied("Permission denied", 403)

    monkeypatch.setattr(Placement, "register", refuse_without_sending)
    monkeypatch.setattr(locality, "can_listen_on", lambda address: address == "192.0.2.7")
    monkeypatch.setattr("socket.gethostname", lambda: "Own.invalid")
    monkeypatch.setattr(registration_module, "_WARNED_NAMES", BoundedCache(1))
    for _ in range(2):
        with sync.Consul(url) as client, pytest.raises(PermissionDenied), client.registered("web", **options):
            pass
    assert caplog.text.count("pass `address`") == warning_count
