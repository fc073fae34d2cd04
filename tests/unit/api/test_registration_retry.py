"""`registered` needs its agent at the start, unless it is asked to retry."""

import pytest

from pyconsul_agent import APIError, Consul, NoAnswer, PermissionDenied, sync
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
