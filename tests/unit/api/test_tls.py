"""The contexts of `Consul.tls` in handshakes: whom they accept, and that they fail closed."""

import asyncio
import contextlib
import socket
import ssl
import time

import pytest

from pyconsul_agent import APIError, ConsulError, NoAnswer, ServiceTLS
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.connect import credentials, intentions, watched
from pyconsul_agent.api.connect.credentials import PeerRefused
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.tls.pem import certificates, load_key_pair
from tests.support.loops import run_async
from tests.support.mesh import PATIENCE_S, TRUST_DOMAIN, Root, ScriptedAgent, can_echo, serve_application, spiffe_uri
from tests.support.waiting import eventually


@pytest.fixture
def agent(monkeypatch):
    monkeypatch.setattr(watched, "PAUSE_S", 0.001)
    monkeypatch.setattr(watched, "PAUSE_S_MAX", 0.01)
    monkeypatch.setattr(intentions, "RETRY_S", 0)
    return ScriptedAgent()


@pytest.fixture
async def db(agent):
    async with ServiceTLS(Caller(agent), "db") as tls:
        yield tls


def holder(root, *uris, server=False, version=ssl.TLSVersion.TLSv1_3):
    """An ordinary context that shows a leaf and checks nothing."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
    if uris:
        leaf = root.leaf(*uris)
        load_key_pair(context, certificates(leaf["CertPEM"]), leaf["PrivateKeyPEM"])
    return context


def wrap_pair(client, server, **options):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    return client.wrap_bio(down, up, **options), server.wrap_bio(up, down, server_side=True)


def talk(endpoints, step=lambda end: end.do_handshake()):
    for end in endpoints * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            step(end)
    for sender, receiver in (endpoints, endpoints[::-1]):
        sender.write(b"hello")
        assert receiver.read() == b"hello"
    return endpoints


def shake(client, server, **options):
    return talk(wrap_pair(client, server, **options))


def rule(source, action, destination="db", **fields):
    return {"SourceNS": "default", "SourceName": source, "DestinationName": destination, "Action": action, **fields}


@pytest.mark.parametrize(
    ("rules", "default", "allowed"),
    [
        ([], True, True),
        ([], False, False),
        ([rule("web", "allow"), rule("*", "deny")], False, True),
        ([rule("*", "deny"), rule("web", "allow", "*")], True, False),
        ([rule("web", "deny"), rule("web", "allow", "*")], True, False),
        ([rule("web", "", Permissions=[{"Action": "allow"}])], True, False),
        ([rule("Web", "allow")], False, False),
        ([rule("web", "allow", SourcePeer="other")], False, False),
    ],
)
async def test_first_matching_intention_or_default_applies(agent, db, rules, default, allowed):
    server = db.server_context()
    await agent.change(intentions=rules, default={"Authorized": default, "Reason": "default"})
    with contextlib.nullcontext() if allowed else pytest.raises(PeerRefused, match="denied: service=db source=web"):
        shake(holder(agent.roots[0], spiffe_uri("web")), server)


async def test_cached_deleted_wildcard_is_not_used_as_default(agent, db):
    await agent.change(default={"Authorized": True, "Reason": "Matched intention: ALLOW default/* => default/db"})
    with pytest.raises(PeerRefused, match="default policy is unknown"):
        shake(holder(agent.roots[0], spiffe_uri("web")), db.server_context())


@pytest.mark.parametrize(
    ("uris", "why"),
    [
        ((), "did not return a certificate"),
        ((spiffe_uri("web"), spiffe_uri("admin")), "2 URIs"),
        ((spiffe_uri("web", trust_domain="other.consul"),), "another trust domain"),
        ((f"spiffe://{TRUST_DOMAIN}/agent/client/dc/dc1/id/web",), "is not a service"),
        (("https://web",), "'spiffe' scheme"),
    ],
)
async def test_caller_needs_one_service_identity_in_trust_domain(agent, db, uris, why):
    with pytest.raises(ssl.SSLError, match=why):
        shake(holder(agent.roots[0], *uris), db.server_context())


async def test_client_verifies_service_and_datacenter(agent, db):
    server = holder(agent.roots[0], spiffe_uri("api", "dc2"), server=True)
    shake(db.client_context("api", datacenter="dc2"), server)
    shake(db.client_context(), server, server_hostname="v1.api.service.dc2.consul")
    for client, host, reason in [
        (db.client_context("api"), "api.service.dc2.consul", "mismatch"),
        (db.client_context(), "web.service.dc2.consul", "mismatch"),
        (db.client_context(), "example.org", "is not a service name"),
        (db.client_context(), None, "is not a service name"),
    ]:
        with pytest.raises(PeerRefused, match=reason):
            shake(client, server, server_hostname=host)


async def test_tls_context_ignores_weakened_verification_settings(agent, db):
    other, client = Root("other"), db.client_context("api")
    client.load_verify_locations(cadata=other.pem)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    with pytest.raises(ssl.SSLCertVerificationError, match="local issuer"):
        shake(client, holder(other, spiffe_uri("api"), server=True))


@pytest.mark.parametrize("step", [lambda end: end.read(), lambda end: end.write(b"x")])
async def test_implicit_handshake_refuses_wrong_peer_on_every_read_or_write(agent, db, step):
    endpoints = wrap_pair(db.client_context("api"), db.server_context())
    for _ in range(2):
        with pytest.raises(PeerRefused, match="mismatch"):
            talk(endpoints, step)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_removed_root_is_rejected_on_resumption_and_mid_handshake(agent, db, version):
    old, new = agent.roots[0], Root("second")
    await agent.change(roots=[new, old])
    pairs = [
        (holder(old, spiffe_uri("web"), version=version), db.server_context()),
        (db.client_context("api"), holder(old, spiffe_uri("api"), server=True, version=version)),
    ]
    before = [(pair, shake(*pair), wrap_pair(*pair)) for pair in pairs]
    await agent.change(roots=[new])
    for pair, finished, mid_handshake in before:
        with pytest.raises(ssl.SSLCertVerificationError, match="local issuer"):
            shake(*pair, session=finished[0].session)
        with pytest.raises(PeerRefused, match="root was removed"):
            talk(mid_handshake)


async def test_resumed_session_is_reauthorized_and_expires_with_certificate(agent, db, monkeypatch):
    leaf = agent.roots[0].leaf(spiffe_uri("db"))
    monkeypatch.setattr(
        agent.roots[0], "leaf", lambda uri, issue_leaf=agent.roots[0].leaf: leaf if "db" in uri else issue_leaf(uri)
    )
    await agent.change()
    pair = holder(agent.roots[0], spiffe_uri("web"), version=ssl.TLSVersion.TLSv1_2), db.server_context()
    first = shake(*pair)
    allowed, expired, denied = (wrap_pair(*pair, session=first[0].session) for _ in range(3))
    talk(allowed)
    with monkeypatch.context() as patch, pytest.raises(PeerRefused, match="has expired"):
        patch.setattr(time, "time", lambda now=time.time: now() + 7200)
        talk(expired)
    await agent.change(intentions=[rule("web", "deny")])
    with pytest.raises(PeerRefused, match="denied"):
        talk(denied)
    assert all(server.session_reused for _, server in (allowed, expired, denied))


@pytest.mark.parametrize(
    "failures",
    [
        {"/": NoAnswer("down")},
        {"match": Reply(403, 0, b"ACL not found")},
        {"match": Reply(200, 9, b"[]")},
        {"authorize": Reply(500, 0, b"No cluster leader")},
        {"roots": Reply(404, 0, b"")},
    ],
)
async def test_callers_are_denied_until_agent_recovers(agent, db, failures):
    pair = holder(agent.roots[0], spiffe_uri("web")), db.server_context()
    for failure_set in (failures, {"/": Reply(500, 0, b"No cluster leader")}):
        await agent.change(failures=failure_set)
        with pytest.raises(PeerRefused, match="are unavailable"):
            shake(*pair)
    await agent.change(failures={})
    shake(*pair)


async def test_cached_intentions_apply_during_outage(agent, db):
    await agent.change(intentions=[rule("web", "allow"), rule("*", "deny")])
    await agent.change(failures={"/": Reply(500, 0, b"No cluster leader")})
    shake(holder(agent.roots[0], spiffe_uri("web")), db.server_context())
    with pytest.raises(PeerRefused, match="denied"):
        shake(holder(agent.roots[0], spiffe_uri("api")), db.server_context())


async def test_outage_is_logged_once_despite_cache_hits(agent, caplog):
    send, failed_targets = agent.send, []

    async def without_servers(method, target, body):
        if "roots" in target and "index=" in target:
            failed_targets.append(target)
            return Reply(500, 0, b"No known Consul servers")
        return await send(method, target, body)

    agent.send = without_servers
    async with ServiceTLS(Caller(agent), "db"):
        await eventually(lambda: len(failed_targets) > 3, timeout_s=PATIENCE_S)
    assert caplog.text.count("No known Consul servers") == 1


async def test_handshakes_fail_when_agent_hangs(db, monkeypatch):
    monkeypatch.setattr(credentials, "SILENCE_S_MAX", 0)
    with pytest.raises(PeerRefused, match="no response from the agent"):
        shake(db.client_context("db"), db.server_context())


async def test_tls_contexts_are_unusable_outside_with_block(agent):
    tls = ServiceTLS(Caller(agent), "db")
    with pytest.raises(ConsulError, match="outside of its `with` block"):
        tls.server_context()
    async with tls:
        pair = tls.client_context("db"), tls.server_context()
    with pytest.raises(PeerRefused, match="stopped"):
        shake(*pair)


async def test_denial_names_required_permission(agent):
    agent.failures = {"leaf": Reply(403, 0, b"Permission denied")}
    with pytest.raises(APIError, match=r'"db": Permission denied .*service:write'):
        await ServiceTLS(Caller(agent), "db").__aenter__()


async def test_wrapped_listener_tracks_roots_and_intentions(agent, db):
    def accept():
        with listener.accept()[0] as connection:
            connection.sendall(connection.recv(5))
            return db.peer(connection).name

    with db.server_context().wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as listener:
        await agent.change(roots=[Root("second")], intentions=[rule("api", "deny")])
        results = []
        for name in ("web", "api"):
            call = can_echo(listener.getsockname(), ssl=holder(agent.roots[0], spiffe_uri(name)))
            results += await asyncio.gather(call, asyncio.to_thread(accept), return_exceptions=True)
    assert results[:3] == [True, "web", False] and isinstance(results[3], PeerRefused)


@pytest.mark.parametrize("uvloop", [False, True])
def test_peer_verification_works_on_asyncio_and_uvloop(agent, uvloop):
    async def main():
        async with (
            ServiceTLS(Caller(agent), "db") as db,
            serve_application("127.0.0.1", ssl=db.server_context()) as address,
        ):
            assert await can_echo(address, ssl=db.client_context("db"))
            with pytest.raises(PeerRefused, match="mismatch"):
                await can_echo(address, ssl=db.client_context("api"))
            await agent.change(intentions=[rule("db", "deny")])
            assert not await can_echo(address, ssl=db.client_context("db"))

    run_async(main(), uvloop=uvloop)
