"""Logins keep their known keys during an outage of the key server, and only then."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from pyconsul_agent.server.acl import validators
from tests.sim.acl_logins_support import jwt_method, make_binding_rule, make_claims
from tests.support.acl_cluster import USER_ADDRESS, simulate
from tests.support.certificates import p256_key
from tests.support.identity_provider import HANGS, Provider, jwt, key_set

KEY = p256_key()
DISCOVERY = "/.well-known/openid-configuration"
UNAVAILABLE = b"HTTP/1.1 503 -\r\n\r\n"
FAULTS = {
    "5xx": (UNAVAILABLE, True),
    "no response": (b"", True),
    "half a response": (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{", True),
    "408": (b"HTTP/1.1 408 -\r\n\r\n", True),
    "429": (b"HTTP/1.1 429 -\r\n\r\n", True),
    "404": (b"HTTP/1.1 404 -\r\n\r\n", False),
    "invalid document": ({"keys": 7}, False),
}


@asynccontextmanager
async def old_keys(site):
    """Yield a provider whose keys were fetched just over ten minutes ago, and a function that tries a login."""

    async def can_log_in(key=KEY):
        body = {"AuthMethod": "m", "BearerToken": jwt(key, make_claims(site, iss=provider.url))}
        status, _ = await api.said("POST /v1/acl/login", body, token="")
        return status == 200

    api = await site.server()
    async with Provider(site.env.net, USER_ADDRESS) as provider:
        provider.pages[DISCOVERY] = {"issuer": provider.url, "jwks_uri": f"{provider.url}/keys"}
        provider.pages["/keys"] = key_set(KEY)
        method = jwt_method(OIDCDiscoveryURL=provider.url, OIDCDiscoveryCACert=provider.ca, JWTSupportedAlgs=["ES256"])
        await api.ok("PUT /v1/acl/auth-method", method)
        await api.ok("PUT /v1/acl/binding-rule", make_binding_rule())
        assert await can_log_in()
        await asyncio.sleep(601)
        yield provider, can_log_in


@pytest.mark.gate
@pytest.mark.heavy_variants
@pytest.mark.parametrize("fault", FAULTS)
def test_old_keys_serve_only_during_an_outage(fault):
    page, is_outage = FAULTS[fault]

    async def scenario(site):
        async with old_keys(site) as (provider, can_log_in):
            for path in ("/keys", DISCOVERY):
                provider.pages[path] = page
                assert await can_log_in() is is_outage
                assert not await can_log_in(p256_key())
                assert (
                    any("key server is down" in line and provider.url + path in line for line in site.log) is is_outage
                )
                await asyncio.sleep(61)

    simulate(scenario)


@pytest.mark.heavy
def test_closed_port_is_an_outage_and_an_untrusted_certificate_is_not():
    async def scenario(site):
        async with old_keys(site) as (_, can_log_in):
            pass
        assert await can_log_in()
        await asyncio.sleep(61)
        async with Provider(site.env.net, USER_ADDRESS):
            assert not await can_log_in()

    simulate(scenario)


@pytest.mark.heavy
def test_silent_host_delays_one_login_a_minute():
    async def scenario(site):
        async def is_delayed():
            started_at = site.env.clock.monotonic()
            assert await can_log_in()
            return site.env.clock.monotonic() - started_at > 1

        async with old_keys(site) as (provider, can_log_in):
            provider.pages["/keys"] = HANGS
            assert await is_delayed()
            await asyncio.sleep(50)
            assert not await is_delayed()
            await asyncio.sleep(11)
            assert sum(await asyncio.gather(*(is_delayed() for _ in range(5)))) == 1

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("withdrawal", [{"keys": []}, FAULTS["404"][0], FAULTS["invalid document"][0]])
def test_withdrawn_key_does_not_return_in_the_next_outage(withdrawal):
    async def scenario(site):
        async with old_keys(site) as (provider, can_log_in):
            withdrawn = ((UNAVAILABLE, True), (withdrawal, False), (UNAVAILABLE, False))
            for page, is_accepted in (*withdrawn, (key_set(KEY), True)):
                provider.pages["/keys"] = page
                assert await can_log_in() is is_accepted
                await asyncio.sleep(61)
            provider.pages["/keys"] = UNAVAILABLE
            await asyncio.sleep(601)
            assert await can_log_in(), "a key that was published again outlasts an outage"

    simulate(scenario)


@pytest.mark.heavy
def test_old_keys_expire_by_the_time_of_the_last_success(monkeypatch):
    monkeypatch.setattr(validators, "OUTAGE_KEYS_AGE_MAX_S", 630)  # a server's whole day is slow even in virtual time

    async def scenario(site):
        async with old_keys(site) as (provider, can_log_in):
            provider.pages["/keys"] = UNAVAILABLE
            assert await can_log_in()
            await asyncio.sleep(30)
            assert not await can_log_in()

    simulate(scenario)
