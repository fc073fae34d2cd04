"""Logins at a whole server in virtual time: static keys, JWKS, OIDC discovery and Kubernetes, against mocks."""

import asyncio
import hmac
import json
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from pyconsul_agent.acl.logins.kubernetes import NAME_ANNOTATION, REVIEWS_PATH
from pyconsul_agent.server.acl.validators import KEYS_AGE_MAX_S, REFETCH_INTERVAL_S, JWTValidator
from pyconsul_agent.structs.acl_logins import JWTConfig
from tests.sim.acl_logins_support import jwt_method, make_binding_rule, make_claims
from tests.support.acl_cluster import USER_ADDRESS, rule, simulate
from tests.support.certificates import Authority, ed25519_key, p256_key, rsa_key
from tests.support.identity_provider import HANGS, Provider, encoded, jwt, key_set, public_pem

KEY = p256_key()
NO_KEY = "no known key successfully validated the token signature"
DISCOVERY = "/.well-known/openid-configuration"


async def start_login_server(site, auth_method, *bindings):
    api = await site.server()
    await api.ok("PUT /v1/acl/auth-method", auth_method)
    for binding_rule in bindings or [make_binding_rule()]:
        await api.ok("PUT /v1/acl/binding-rule", binding_rule)
    return api


async def login(api, credential):
    return await api.ok("POST /v1/acl/login", {"AuthMethod": "m", "BearerToken": credential}, token="")


async def refusal(api, credential, status=500):
    reply = await api.said("POST /v1/acl/login", {"AuthMethod": "m", "BearerToken": credential}, token="")
    assert reply[0] == status and credential not in reply[1], reply
    return reply[1]


def test_jwt_login_requires_algorithm_to_match_key():
    keys = {"ES256": KEY, "EdDSA": ed25519_key(), "RS256": rsa_key(), "RS512": rsa_key(), "PS384": rsa_key()}
    keys |= {"ES384": ec.generate_private_key(ec.SECP384R1()), "ES512": ec.generate_private_key(ec.SECP521R1())}

    async def scenario(site):
        api = await start_login_server(
            site, jwt_method(JWTValidationPubKeys=[public_pem(key) for key in keys.values()])
        )
        for algorithm, key in keys.items():
            token = await login(api, jwt(key, make_claims(site), algorithm))
            assert token["ServiceIdentities"] == [{"ServiceName": "web"}]
            for other in keys.keys() - {algorithm}:
                assert await refusal(api, jwt(key, make_claims(site), algorithm, alg=other)) == NO_KEY

    simulate(scenario)


@pytest.mark.parametrize("algorithm", ["PS256", "PS384", "PS512"])
def test_pss_signature_may_have_any_salt_length(algorithm):
    key, digest = rsa_key(), getattr(hashes, f"SHA{algorithm[2:]}")()

    async def scenario(site):
        api = await start_login_server(site, jwt_method(JWTValidationPubKeys=[public_pem(key)]))
        text, other = (jwt(key, make_claims(site, sub=name), algorithm).rpartition(".")[0] for name in ("web", "db"))
        for salt in (0, 20, digest.digest_size, padding.PSS.MAX_LENGTH):
            signature = encoded(key.sign(text.encode(), padding.PSS(padding.MGF1(digest), salt), digest))
            await login(api, f"{text}.{signature}")
            assert await refusal(api, f"{other}.{signature}") == NO_KEY

    simulate(scenario)


@pytest.mark.parametrize(("make_key", "algorithm"), [(rsa_key, "RS256"), (p256_key, "ES256")])
def test_null_members_of_a_published_key_count_as_absent(make_key, algorithm):
    key = make_key()
    nulls = dict.fromkeys(("d", "p", "q", "dp", "dq", "qi", "oth", "crv", "x5c", "key_ops", "use", "kid"))

    async def scenario(site):
        async with Provider(site.env.net, USER_ADDRESS) as provider:
            provider.pages["/keys"] = {"keys": [nulls | key_set(key)["keys"][0]]}
            api = await start_login_server(site, jwt_method(JWKSURL=f"{provider.url}/keys", JWKSCACert=provider.ca))
            await login(api, jwt(key, make_claims(site), algorithm))

    simulate(scenario)


def test_short_key_verifies_logins_and_is_logged_once():
    key = rsa.generate_private_key(65537, 1024)
    warnings = []
    log = SimpleNamespace(warn=lambda message, reason: warnings.append(reason))

    async def scenario(site):
        config = JWTConfig(jwt_validation_pub_keys=(public_pem(key),))
        validator = JWTValidator(config, None, site.env.clock, log)
        for algorithm in ("RS256", "PS256"):
            await validator.login(jwt(key, make_claims(site), algorithm))

    simulate(scenario)
    assert len(warnings) == 1 and "1024 bits" in warnings[0]


def test_invalid_credentials_are_rejected_and_not_logged():
    async def scenario(site):
        api = await start_login_server(site, jwt_method(JWTValidationPubKeys=[public_pem(KEY)]))
        unsigned, hmac_input = (jwt(KEY, make_claims(site), alg=name).rpartition(".")[0] for name in ("none", "HS256"))
        invalid_credentials = {
            f"{unsigned}.": NO_KEY,
            f"{hmac_input}.{encoded(hmac.digest(public_pem(KEY).encode(), hmac_input.encode(), 'sha256'))}": NO_KEY,
            jwt(p256_key(), make_claims(site)): NO_KEY,
            jwt(KEY, make_claims(site, age_s=3670)): "token is expired",
            jwt(KEY, make_claims(site, age_s=-70)): "not valid yet",
            jwt(KEY, make_claims(site, aud="others")): "no audiences are bound",
            jwt(KEY, make_claims(site, exp="never")): "exp is not a valid timestamp",
            jwt(KEY, make_claims(site, sub=float("inf"))): "not a JSON object",
            jwt(KEY, make_claims(site, sub="two words")): "bind name for bind target is invalid",
            jwt(KEY, ["list"]): "not a JSON object",
        }
        assert (
            await refusal(api, "x" * 70_000, status=403) == "Permission denied"
        )  # too large to be decoded for anybody
        for credential, reason in invalid_credentials.items():
            assert reason in await refusal(api, credential)
            assert credential not in "".join(site.log)
        assert await api.ok("GET /v1/acl/tokens?authmethod=m") == []
        for within_skew_s in (3650, -50):
            await login(api, jwt(KEY, make_claims(site, age_s=within_skew_s)))

    simulate(scenario)


def test_login_token_is_invalid_after_logout_expiry_or_method_deletion():
    async def scenario(site):
        api = await start_login_server(site, jwt_method(JWTValidationPubKeys=[public_pem(KEY)]) | {"MaxTokenTTL": "1m"})
        for end in (
            lambda secret: api.ok("POST /v1/acl/logout", token=secret),
            lambda secret: asyncio.sleep(62),
            lambda secret: api.ok("DELETE /v1/acl/auth-method/m"),
        ):
            secret = (await login(api, jwt(KEY, make_claims(site))))["SecretID"]
            assert await api.ok("GET /v1/catalog/nodes", token=secret)
            await end(secret)
            assert await api.said("GET /v1/catalog/nodes", token=secret) == (403, "ACL not found")
            assert len(api.node.server._store.tables.acl_tokens.rows) == 2

    simulate(scenario)


def test_binding_rules_apply_only_while_claim_is_mapped():
    async def scenario(site):
        keys = [public_pem(KEY)]
        templated_binding = make_binding_rule("templated-policy", "builtin/node", BindVars={"Name": "${value.name}"})
        api = await start_login_server(
            site, jwt_method(JWTValidationPubKeys=keys), make_binding_rule("policy", "kv-${value.name}")
        )
        assert await refusal(api, jwt(KEY, make_claims(site)), 403) == "Permission denied"
        await api.ok("PUT /v1/acl/binding-rule", templated_binding)
        await api.ok("PUT /v1/acl/policy", {"Name": "kv-web", "Rules": rule("key", "a", "write")})
        secret = (await login(api, jwt(KEY, make_claims(site))))["SecretID"]
        await api.ok("PUT /v1/kv/a", token=secret)
        await api.ok("PUT /v1/catalog/register", {"Node": "web", "Address": "10.9.0.1"}, token=secret)
        assert (
            "name is required"
            in (await api.said("PUT /v1/acl/binding-rule", templated_binding | {"BindVars": None}))[1]
        )
        await api.ok("PUT /v1/acl/auth-method/m", jwt_method(JWTValidationPubKeys=keys, ClaimMappings={}))
        assert "unknown variable accessed: value.name" in await refusal(api, jwt(KEY, make_claims(site)))

    simulate(scenario)


@pytest.mark.heavy
def test_jwks_keys_are_refreshed_with_throttling():
    async def scenario(site):
        async with Provider(site.env.net, USER_ADDRESS) as provider:
            provider.pages["/keys"] = key_set(KEY)
            api = await start_login_server(site, jwt_method(JWKSURL=f"{provider.url}/keys", JWKSCACert=provider.ca))
            await login(api, jwt(KEY, make_claims(site)))
            provider.pages["/keys"] = key_set(newer := p256_key())
            await login(api, jwt(newer, make_claims(site)))
            provider.asked.clear()
            assert set(await asyncio.gather(*(refusal(api, jwt(KEY, make_claims(site))) for _ in range(10)))) == {
                NO_KEY
            }
            assert len(provider.asked) == 1

            provider.pages["/keys"] = HANGS
            provider.asked.clear()
            await asyncio.sleep(REFETCH_INTERVAL_S)
            reasons = await asyncio.gather(*(refusal(api, jwt(KEY, make_claims(site))) for _ in range(10)))
            assert len(provider.asked) == 1 and all("deadline exceeded" in reason for reason in reasons)
            await login(api, jwt(newer, make_claims(site)))

            provider.pages["/keys"] = {"keys": []}
            await asyncio.sleep(KEYS_AGE_MAX_S)
            assert await refusal(api, jwt(newer, make_claims(site))) == NO_KEY

    simulate(scenario)


def test_faulty_jwks_server_fails_auth_method_write():
    async def scenario(site):
        api = await site.server()
        async with Provider(site.env.net, USER_ADDRESS) as provider:
            provider.pages["/good"] = key_set(KEY)
            url = f"https://user:password@{USER_ADDRESS}/keys"
            for page, ca, reason in (
                (b"HTTP/1.1 302 Found\r\nLocation: http://keys/\r\n\r\n", provider.ca, "from https to http"),
                (b'HTTP/1.1 403 -\r\n\r\n{"message": "no access"}', provider.ca, "unexpected status 403: no access"),
                (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{", provider.ca, "unexpected EOF"),
                ({"keys": 7}, provider.ca, "not a JSON Web Key Set"),
                ("x" * (1 << 20), provider.ca, "larger than"),
                (key_set(KEY), Authority("Another").pem, "x509"),
                (key_set(KEY), "no PEM", "could not parse CA PEM"),
            ):
                provider.pages["/keys"] = page
                status, text = await api.said("PUT /v1/acl/auth-method", jwt_method(JWKSURL=url, JWKSCACert=ca))
                assert status == 500 and reason in text and "password" not in text, text
            provider.pages["/keys"] = b"HTTP/1.1 302 Found\r\nLocation: /good\r\n\r\n"
            await api.ok("PUT /v1/acl/auth-method", jwt_method(JWKSURL=url, JWKSCACert=provider.ca))

    simulate(scenario)


def test_oidc_discovery_verifies_issuer():
    async def scenario(site):
        async with Provider(site.env.net, USER_ADDRESS) as provider:
            discovery_document = {"issuer": provider.url, "jwks_uri": f"{provider.url}/keys"}
            provider.pages = {DISCOVERY: discovery_document, "/keys": key_set(rsa_key())}
            oidc_method = jwt_method(OIDCDiscoveryURL=provider.url, OIDCDiscoveryCACert=provider.ca)
            api = await start_login_server(site, oidc_method)
            await login(api, jwt(rsa_key(), make_claims(site, iss=provider.url), "RS256"))
            assert "invalid issuer" in await refusal(api, jwt(rsa_key(), make_claims(site, iss="another"), "RS256"))
            assert "not allowed" in await refusal(api, jwt(rsa_key(), make_claims(site, iss=provider.url), "PS256"))
            for lie, reason in (("issuer", "issuer did not match"), ("jwks_uri", "does not use https")):
                provider.pages[DISCOVERY] = discovery_document | {lie: f"http://{USER_ADDRESS}"}
                assert reason in (await api.said("PUT /v1/acl/auth-method/m", oidc_method))[1]

    simulate(scenario)


def test_kubernetes_login_resolves_service_account():
    def review(username):
        return {"status": {"authenticated": True, "user": {"username": username, "uid": "7"}}}

    async def scenario(site):
        reviewer_jwt, credential = jwt(KEY, {"sub": "consul"}), jwt(KEY, {"sub": "pod"})
        account = "/api/v1/namespaces/shop/serviceaccounts/cart"
        async with Provider(site.env.net, USER_ADDRESS) as provider:
            config = {"Host": provider.url, "CACert": provider.ca, "ServiceAccountJWT": f"{reviewer_jwt}\n"}
            kubernetes = {"Name": "m", "Type": "kubernetes", "Config": config}
            bound = make_binding_rule(name="${serviceaccount.name}", Selector="serviceaccount.namespace == shop")
            api = await start_login_server(site, kubernetes, bound)
            provider.pages = {REVIEWS_PATH: review("system:serviceaccount:shop:cart"), account: {}}
            assert (await login(api, credential))["ServiceIdentities"] == [{"ServiceName": "cart"}]
            head, body = provider.asked[0]
            assert f"Bearer {reviewer_jwt}\r\n" in head and json.loads(body)["spec"] == {"token": credential}
            provider.pages[account] = {"metadata": {"annotations": {NAME_ANNOTATION: "basket"}}}
            assert (await login(api, credential))["ServiceIdentities"] == [{"ServiceName": "basket"}]
            provider.pages[account.replace("shop", "other")] = {}
            for page, status, reason in (
                (review("system:serviceaccount:other:cart"), 403, "Permission denied"),
                (review("system:serviceaccount:shop:gone"), 500, "annotation lookup failed"),
                (review("system:node:shop:cart"), 500, "not a service account"),
                (review("alice"), 500, "unexpected username format"),
                ({"status": {"authenticated": False}}, 500, "service account jwt not valid"),
            ):
                provider.pages[REVIEWS_PATH] = page
                assert reason in await refusal(api, credential, status)
            for key, reason in (
                ("CACert", "error parsing kubernetes ca cert"),
                ("ServiceAccountJWT", "not a valid JWT"),
            ):
                broken = kubernetes | {"Config": config | {key: "x"}}
                assert reason in (await api.said("PUT /v1/acl/auth-method/m", broken))[1]

    simulate(scenario)
