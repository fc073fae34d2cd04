"""JWT requirements as RBAC rules, and providers as Envoy's filter. Real Envoys take them in conformance/mesh."""

import base64
import itertools

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.config_jwt import JWTProviderConfigEntry
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.wire import xds
from pyconsul_agent.wire.go import mapstructure
from pyconsul_agent.xds import jwt, rbac

LOCAL = {"Local": {"JWKS": base64.b64encode(b'{"keys": [{"kty": "oct", "k": "aw"}]}').decode()}}
LOGIN = {"Providers": [{"Name": "login"}]}
ADMIN = {"Providers": [{"Name": "login", "VerifyClaims": [{"Path": ["perms", "role"], "Value": "admin"}]}]}
MISSING = {"Providers": [{"Name": "missing"}]}
TOKENS = {
    "none": None,
    "foreign": {"iss": "other", "perms": {"role": "admin"}},
    "clerk": {"iss": "i", "perms": {"role": "clerk"}},
    "admin": {"iss": "i", "perms": {"role": "admin"}},
    "listed": {"iss": "i", "perms": {"role": ["clerk", "admin"]}},
}
EVERYONE, VALID = " ".join(TOKENS), "clerk admin listed"


def decoded(form, value):
    return mapstructure.decode(form, value)[0]


def provider(keys=LOCAL, **fields):
    return decoded(JWTProviderConfigEntry, {"Name": "login", "Issuer": "i", "JSONWebKeySet": keys, **fields})


def intention(**fields):
    return decoded(Intention, {"SourceName": "web", **fields})


def permission(action, path, required=None):
    return {"Action": action, "HTTP": {"PathPrefix": path}, "JWT": required}


def translate_provider(entry):
    return jwt.verifiers([intention(Action="allow", JWT=LOGIN)], {"login": entry}, is_http=True)


def has_claim(matcher, payload):
    assert matcher["filter"] == jwt.FILTER_NAME
    claim = {"jwt_payload_login": payload}
    for segment in matcher["path"]:
        claim = claim.get(segment["key"]) if isinstance(claim, dict) else None
    if "list_match" in matcher["value"]:
        return isinstance(claim, list) and matcher["value"]["list_match"]["one_of"]["string_match"]["exact"] in claim
    return claim == matcher["value"]["string_match"]["exact"]


def rule_matches(rule, path, payload):
    ((kind, inner),) = rule.items()
    if kind in ("and_rules", "or_rules", "or_ids"):
        (parts,) = inner.values()
        assert parts, "Envoy rejects an empty set"
        return (all if kind == "and_rules" else any)(rule_matches(part, path, payload) for part in parts)
    if kind in ("not_rule", "not_id"):
        return not rule_matches(inner, path, payload)
    if kind == "url_path":
        matcher = inner["path"]
        return path.startswith(matcher["prefix"]) if "prefix" in matcher else matcher["contains"] in path
    if kind == "authenticated":
        return inner["principal_name"]["suffix"].endswith("/web")
    return kind == "any" or has_claim(inner, payload)


def admitted_tokens(row, path="/", *, default_allow=False, is_http=True):
    """Name the tokens with which `web` passes."""
    verifiers, _ = jwt.verifiers([row], {"login": provider()}, is_http=is_http)
    rbac_rules = rbac.rules([row], default_allow=default_allow, is_http=is_http, verifiers=verifiers)
    assert xds.encode("envoy.config.rbac.v3.RBAC", rbac_rules)

    def passes(policy, payload):
        return all(
            any(rule_matches(rule, path, payload) for rule in policy[side]) for side in ("principals", "permissions")
        )

    return " ".join(
        name
        for name in TOKENS
        if any(passes(rbac_policy, TOKENS[name]) for rbac_policy in rbac_rules["policies"].values())
    )


@pytest.mark.parametrize("default_allow", [False, True])
def test_intention_jwt_requirement_applies_under_either_default_policy(default_allow):
    for fields, expected in (
        ({"Action": "allow", "JWT": LOGIN}, VALID),
        ({"Action": "allow", "JWT": ADMIN}, "admin"),
        ({"Action": "allow", "JWT": {"Providers": []}}, EVERYONE),
        ({"Action": "allow", "JWT": {"Providers": MISSING["Providers"] + ADMIN["Providers"]}}, "admin"),
        ({"Action": "deny", "JWT": LOGIN}, ""),
        ({"Permissions": [permission("allow", "/")], "JWT": ADMIN}, "admin"),
        ({"Permissions": [permission("allow", "/", LOGIN)], "JWT": ADMIN}, "admin"),
    ):
        assert admitted_tokens(intention(**fields), default_allow=default_allow) == expected, fields


@pytest.mark.parametrize("default_allow", [False, True])
def test_request_without_jwt_does_not_match_later_permission(default_allow):
    row = intention(Permissions=[permission("allow", "/admin", ADMIN), permission("allow", "/")])
    actual = [admitted_tokens(row, path, default_allow=default_allow) for path in ("/admin", "//admin", "/shop")]
    assert actual == ["admin", "", EVERYONE]


def test_tokens_not_matching_denied_claim_get_default_policy():
    row = intention(Permissions=[permission("deny", "/", ADMIN), permission("allow", "/")])
    assert (admitted_tokens(row, default_allow=True), admitted_tokens(row, default_allow=False)) == (
        "none foreign clerk",
        "",
    )


def test_unenforceable_requirement_denies():
    no_path = {"Providers": [{"Name": "login", "VerifyClaims": [{"Value": "admin"}]}]}
    for requirement, action in itertools.product((MISSING, no_path), ("allow", "deny")):
        assert admitted_tokens(intention(Action=action, JWT=requirement), default_allow=True) == ""
        assert admitted_tokens(intention(Permissions=[permission(action, "/", requirement)]), default_allow=True) == ""
    assert admitted_tokens(intention(Action="allow", JWT=LOGIN), default_allow=True, is_http=False) == ""


def remote(uri="https://keys.example/jwks", **cluster):
    return {"Remote": {"URI": uri, "JWKSCluster": cluster}}


@pytest.mark.parametrize(
    ("entry", "words"),
    [
        (provider(Issuer=""), "the provider has no Issuer"),
        (provider(ClockSkewSeconds=-1), "ClockSkewSeconds is negative"),
        (provider(CacheConfig={"Size": 2**32}), "CacheConfig.Size is too large"),
        (provider({"Local": {"JWKS": "e30="}}), 'no list of "keys"'),
        (provider({"Local": {"JWKS": "/w=="}}), "not base64-encoded UTF-8 JSON"),
        (provider(remote("/keys")), "URI must begin with"),
        (provider(remote("https://keys.example:99999/")), "out of range"),
        (provider(remote(DiscoveryType="EDS")), "use STRICT_DNS"),
        (provider(remote(DiscoveryType="STATIC")), "needs an IP address"),
        (provider(remote(TLSCertificates={"CaCertificateProviderInstance": {"InstanceName": "a"}})), "use TrustedCA"),
        (replace(provider(), unknown={"Subjects": "a"}), "does not know the field JWTProviderConfigEntry.Subjects"),
    ],
)
def test_unenforceable_provider_is_omitted_and_reported(entry, words):
    verifiers, (problem,) = translate_provider(entry)
    assert not verifiers and problem.startswith("jwt-provider login rejects all tokens: ") and words in problem


@pytest.mark.parametrize("source", ["Filename", "EnvironmentVariable", "InlineString"])
def test_jwks_server_name_is_verified(source):
    verifiers, problems = translate_provider(provider(remote(TLSCertificates={"TrustedCA": {source: "ca"}})))
    cluster = verifiers["login"].cluster
    tls = cluster["transport_socket"]["typed_config"]
    checks = tls["common_tls_context"]["validation_context"]
    assert (problems, cluster["type"], tls["sni"]) == ([], "STRICT_DNS", "keys.example")
    assert checks["match_typed_subject_alt_names"] == [{"san_type": "DNS", "matcher": {"exact": "keys.example"}}]
    assert list(checks["trusted_ca"].values()) == ["ca"] and xds.encode_any(xds.CLUSTERS, cluster)


def test_jwks_server_without_ca_is_used_with_not_verified_warning():
    verifiers, (problem,) = translate_provider(provider(remote()))
    assert "login" in verifiers and "not verified" in problem


def test_remote_jwks_durations_keep_units():
    keys = {"URI": "http://10.0.0.1/k", "RequestTimeoutMs": 500, "CacheDuration": "5m"}
    verifiers, _ = translate_provider(provider({"Remote": keys}))
    fetch = verifiers["login"].config["remote_jwks"]
    assert (fetch["http_uri"]["timeout"], fetch["cache_duration"]) == (500_000_000, 300_000_000_000)
    assert verifiers["login"].cluster["transport_socket"] is None
