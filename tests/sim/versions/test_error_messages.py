"""Errors in the words of Consul 1.16.4, at a server and through a client agent."""

import json

from tests.sim.single import send, with_agents

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root", "agent": "root"}}
RESERVED_ID_PREFIX = "00000000-0000-0000-0000-0000000000"
WEB = "3f1c9a52-7d0e-4b6a-9c11-52e0a7b4d8f3"
"""The secret of a token that may write only the service `web`."""
ORPHAN = {"Node": "ext", "CheckID": "c", "ServiceID": "s", "ServiceName": "web"}
NO_DESTINATION = "\t* Proxy.DestinationServiceName must be non-empty for Connect proxy services\n"
CHARACTERS = "alphanumeric characters, '-' and '_' are allowed"
NO_PORT = "no port provided for sidecar_service and none left in the configured range [21000, 21000]"


def error_cases(intention):
    """The path and body of a PUT, with its error. `intention` is the ID of a stored one."""
    yield (
        f"/v1/catalog/deregister?token={WEB}",
        {"Node": "ext", "CheckID": "c"},
        "Unknown check ID 'c'",
    )
    yield (
        f"/v1/txn?token={WEB}",
        [{"Check": {"Verb": "set", "Check": ORPHAN}}],
        "Unknown service ID 's' for check ID 'c'",
    )
    yield (
        "/v1/txn?token=root",
        [{"Service": {"Verb": "set", "Node": "ext", "Service": {"ID": "s"}}}],
        "Must provide service name (Service.Service) when service ID is provided",
    )
    yield (
        "/v1/agent/service/register?token=root",
        {"Name": "p", "Kind": "connect-proxy"},
        "Validation failed: 2 errors occurred:\n"
        f"\t* Port or SocketPath must be set for a connect-proxy\n{NO_DESTINATION}\n",
    )
    yield (
        "/v1/agent/service/register?token=root",
        {"Name": "second", "Port": 2, "Connect": {"SidecarService": {}}},
        NO_PORT,
    )
    yield (
        f"/v1/connect/intentions/{intention}?token=root",
        {"SourceName": "web", "DestinationName": "other", "Action": "allow"},
        "Cannot modify Destination partition/namespace/name for an intention once it exists.",
    )
    yield (
        "/v1/connect/intentions/exact?source=a/b/c&destination=db&token=root",
        {"Action": "allow"},
        'Invalid SourceNS "b": Namespaces is a Consul Enterprise feature',
    )
    yield (
        "/v1/acl/token?token=root",
        {"ExpirationTTL": "1h", "ExpirationTime": "2099-01-01T00:00:00Z"},
        "Token Expiration TTL and Expiration Time cannot both be set",
    )
    yield (
        "/v1/acl/token?token=root",
        {"SecretID": "x"},
        "Invalid Token: SecretID - not a valid UUID",
    )
    yield (
        "/v1/acl/token?token=root",
        {"SecretID": f"{RESERVED_ID_PREFIX}42"},
        f'Invalid Token: SecretID - UUIDs with the prefix "{RESERVED_ID_PREFIX}" are reserved',
    )
    for owner in ("token", "role"):
        for identity, subject in (
            ({"ServiceIdentities": [{"ServiceName": "A"}]}, 'Service identity "A"'),
            ({"NodeIdentities": [{"NodeName": "A", "Datacenter": "dc1"}]}, "Node identity"),
        ):
            start = f"{subject} has an invalid name. Only"
            body = {"Name": "r", **identity} if owner == "role" else identity
            yield f"/v1/acl/{owner}?token=root", body, f"{start} lowercase {CHARACTERS}"


def test_error_messages_match_consul():
    async def scenario(run):
        async def written(path, body, **options):
            status, text = await send(run, f"{path}?token=root", body, **options)
            assert status == 200, text
            return text

        await written("/v1/catalog/register", {"Node": "ext", "Address": "10.9.0.1"})
        await written("/v1/acl/token", {"SecretID": WEB, "ServiceIdentities": [{"ServiceName": "web"}]})
        allowed = {"SourceName": "web", "DestinationName": "db", "Action": "allow"}
        intention = json.loads(await written("/v1/connect/intentions", allowed, method="POST"))["ID"]
        for node in ("server1", "client1"):
            first = {"Name": "first", "Port": 1, "Connect": {"SidecarService": {}}}
            await written("/v1/agent/service/register", first, node=node)
            for path, body, expected in error_cases(intention):
                status, text = await send(run, path, body, node=node)
                text = json.loads(text)["Errors"][0]["What"] if status == 409 else text
                assert text.removeprefix("rpc error making call: ") == (expected), (node, path)

    ports = {"sidecar_min_port": 21000, "sidecar_max_port": 21000}
    with_agents(scenario, acl=ACLS, connect={"enabled": True}, ports=ports)
