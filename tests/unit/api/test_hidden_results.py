"""The client warns when ACLs hide the items of a list."""

import pytest

from pyconsul_agent import sync

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN}}


def create_token(agent, rules):
    policy = agent.client.acl.create_policy("application", rules)
    return agent.client.acl.create_token(policies=[policy.name]).secret


def test_hidden_keys_are_logged_once_per_prefix_but_missing_keys_are_not(caplog):
    with sync.Agent(acl=ACL) as agent:
        for prefix in ("a/", "b/", "c/"):
            agent.kv.put(f"{prefix}key", "1")
        with sync.Consul(agent.url, token=create_token(agent, 'key_prefix "own/" { policy = "read" }')) as client:
            for _ in range(2):
                assert client.kv.keys("a/") == client.kv.entries("b/") == next(client.kv.watch_entries("c/")) == []
                assert client.kv.keys("own/") == []
    assert [message.split()[3] for message in caplog.messages] == ["/v1/kv/a/", "/v1/kv/b/", "/v1/kv/c/"]


@pytest.mark.consul(acl=ACL)
@pytest.mark.parametrize("has_token", [True, False])
def test_hidden_instances_are_logged(consul, caplog, has_token):
    consul.service("web")
    token = create_token(consul, 'service "other" { policy = "read" }') if has_token else ""
    with sync.Consul(consul.url, token=token) as client:
        assert client.instances("web") == []
    assert len(caplog.messages) == 1 and "/v1/health/service/web" in caplog.text
