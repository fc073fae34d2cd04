"""Writes that would exceed a token's permissions, or give a token more than its creator has asked for."""

import asyncio

from tests.sim.acl_support import WEB
from tests.support.acl_cluster import rule, simulate

CHECKS = [
    {"Node": "n1", "CheckID": "of-node", "Name": "of-node"},
    {"Node": "n1", "CheckID": "of-web", "Name": "of-web", "ServiceID": "web"},
]
LEGACY_RULES = rule("key", "", "write")


async def check_ids(api, node="n1"):
    checks = await api.ok(f"GET /v1/health/node/{node}")
    return {check["CheckID"] for check in checks}


def test_transaction_deletes_a_tree_only_if_all_of_it_is_writable():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/kv/app/private/key", "value")
        writes_tree = rule("key_prefix", "app/", "write")
        writes_part = writes_tree + rule("key_prefix", "app/private/", "read")
        delete_tree = [{"KV": {"Verb": "delete-tree", "Key": "app/"}}]

        status, text = await api.said("PUT /v1/txn", delete_tree, token=await api.token(writes_part))
        assert status == 409
        assert "Permission denied" in text
        assert await api.ok("GET /v1/kv/app/?keys") == ["app/private/key"]

        await api.ok("PUT /v1/txn", delete_tree, token=await api.token(writes_tree))
        assert await api.said("GET /v1/kv/app/private/key") == (404, "")

    simulate(scenario)


def test_transaction_deletes_a_services_check_only_with_access_to_the_stored_service():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", {**WEB, "Checks": CHECKS})
        claimed_check = {"Node": "n1", "CheckID": "of-web", "ServiceID": "db", "ServiceName": "db"}
        delete_check = [{"Check": {"Verb": "delete", "Check": claimed_check}}]

        status, text = await api.said(
            "PUT /v1/txn", delete_check, token=await api.token(rule("service", "db", "write"))
        )
        assert status == 409
        assert "Permission denied" in text
        assert await check_ids(api) == {"of-node", "of-web"}

        await api.ok("PUT /v1/txn", delete_check, token=await api.token(rule("service", "web", "write")))
        assert await check_ids(api) == {"of-node"}

    simulate(scenario)


def test_service_token_deregisters_only_the_checks_of_its_service():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", {**WEB, "Checks": CHECKS})
        web = await api.token(rule("service", "web", "write"))
        db = await api.token(rule("service", "db", "write"))
        all_services = await api.token(rule("service_prefix", "", "write"))

        async def deregister(check_id, token):
            answer = await api.ask("PUT /v1/catalog/deregister", {"Node": "n1", "CheckID": check_id}, token=token)
            return answer.status

        assert await deregister("of-node", all_services) == 403
        assert await deregister("of-web", db) == 403
        assert await check_ids(api) == {"of-node", "of-web"}
        assert await deregister("of-web", web) == 200
        assert await check_ids(api) == {"of-node"}

    simulate(scenario)


def test_registration_cannot_carry_a_check_of_another_node():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", WEB)
        await api.ok("PUT /v1/catalog/register", {"Node": "n2", "Address": "10.9.0.2"})
        token = await api.token(rule("node", "n1", "write") + rule("service", "web", "write"))
        registration = {**WEB, "Check": {"Node": "n2", "CheckID": "foreign", "Name": "foreign", "ServiceID": "web"}}
        _, text = await api.said("PUT /v1/catalog/register", registration, token=token)
        assert text == "Node 'n2' for check 'foreign' doesn't match register request node 'n1'"
        assert await check_ids(api, "n2") == set()

    simulate(scenario)


def test_expired_token_is_refused_before_the_leader_has_deleted_it():
    async def scenario(site):
        api = await site.server()
        rules = rule("key_prefix", "", "write")
        cached_secret = await api.token(rules, ExpirationTTL="60s")
        unused_secret = await api.token(rules, ExpirationTTL="60s")
        await api.ok("PUT /v1/kv/key", "value", token=cached_secret)
        await asyncio.sleep(60)
        stored_tokens = api.node.server.machine.store.tables.acl_tokens
        for secret in (cached_secret, unused_secret):
            assert await api.said("PUT /v1/kv/key", "value", token=secret) == (403, "ACL not found")
            assert stored_tokens.get(secret.encode()) is not None

    simulate(scenario)


def test_token_api_refuses_legacy_rules():
    async def scenario(site):
        api = await site.server()
        token = await api.ok("PUT /v1/acl/token", {})
        update = f"PUT /v1/acl/token/{token['AccessorID']}"
        no_rules = (500, "Rules cannot be specified for this token")
        assert await api.said("PUT /v1/acl/token", {"Rules": LEGACY_RULES}) == no_rules
        assert await api.said(update, {"Rules": LEGACY_RULES}) == no_rules

    simulate(scenario)


def test_names_of_root_authorizers_are_not_secrets():
    async def scenario(site):
        api = await site.server()
        for name in ("allow", "deny", "manage"):
            legacy_token = {"ID": name, "Type": "management"}
            assert await api.said("PUT /v1/acl/update", legacy_token) == (
                403,
                "Permission denied: Cannot modify root ACL",
            )
            _, text = await api.said("PUT /v1/kv/key", "value", token=name)
            assert text == "Cannot resolve root ACL"

    simulate(scenario)


def test_management_policy_cannot_be_limited_to_other_datacenters():
    async def scenario(site):
        api = await site.server()
        policy = await api.ok("GET /v1/acl/policy/name/global-management")
        status, text = await api.said(f"PUT /v1/acl/policy/{policy['ID']}", {**policy, "Datacenters": ["dc2"]})
        assert status == 500
        assert "Changing the Datacenters of the builtin global-management policy is not permitted" in text
        assert await api.ok("GET /v1/acl/policy/name/global-management") == policy

    simulate(scenario)
