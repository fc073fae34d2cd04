"""The table of logins with the verdicts of Consul 1.16.4: ours are the same, but for the differences named here."""

import json
from unittest.mock import Mock

import pytest

from conformance.acl.login_table import GOLDEN, rows
from pyconsul_agent.acl.logins import jwt
from pyconsul_agent.acl.logins.identity import apply_binding_rules, check_rule
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.acl.validators import Validators
from pyconsul_agent.structs.acl import ACLAuthMethod, ACLBindingRule, ACLTemplatedPolicyVariables
from pyconsul_agent.structs.acl_logins import JWTConfig
from tests.support.loops import run_async

URL, NOW = "https://provider.test", 1_800_000_000
KELVIN = r"'ban\u212a'"
EXCLUDING_BANK = (
    "value.team != bank", "value.team != Bank", "not value.team == bank", "ank not in value.team",
    'value.team not matches "^bank$"',
)  # fmt: skip
DIFFERENCES = {
    # Consul gives more than the method or the rule says.
    **{f"binds team {team} if {selector}": "denied" for team in ("'BANK'", KELVIN) for selector in EXCLUDING_BANK},
    "binds team 'bank' if value.team != Bank": "denied",
    'team absent: value.team matches "^b"': "denied",
    'team None: value.team matches "^b"': "denied",
    "binds team 9007199254740993": "x9007199254740993x",
    "iss of the provider for 'us'": "refused",
    "ES256 where RS256 is named": "refused",
    "key set has a key for encryption": "refused",
    "key set has a shared secret": "refused",
    "iat is 1e+30": "refused",
    "nbf is 1e+30": "refused",
    # Names hold variables, not expressions.
    'binds ${"web"}': "no rule",
    # As RFC 7517 and RFC 7519 have it, and a form of keys that Go does not read.
    "key set has an unknown kind of key too": "web",
    "exp in capitals": "web",
    "key in PKCS #1": "web",
    # PyJWT accepts these malformed tokens if their signature is valid, and refuses these unusual ones.
    **dict.fromkeys(
        (
            "token with padding", "header with a name twice", "header with NaN", "header after a byte order mark",
            "header in UTF-16",
        ),
        "web",
    ),
    **dict.fromkeys(
        (
            "token with other unused bits", "token as flat JSON", "token as JSON with a header",
            "token as JSON with one signature", "header {'kid': None}", "header {'crit': []}",
            "header {'crit': ['b64'], 'b64': False}", "header with bytes that are no UTF-8", "ES384 by p256",
            "ES256 by p224",
        ),
        "refused",
    ),
}  # fmt: skip


class Clock:
    def monotonic(self):
        return 0.0

    def wall_ns(self):
        return NOW * 10**9


async def verdict(source, row):
    async def web(url, ca_cert):
        return json.dumps(row.pages(URL)[url]).encode()

    rule = ACLBindingRule(bind_type="service", bind_name=row.bind, selector=row.selector)
    failure = "no method"
    try:
        method = ACLAuthMethod(type="jwt", config=row.method(source, URL))
        validator = Validators(web, Clock()).make(method, Mock())
        await validator.check_provider()
        failure = "no rule"
        check_rule(rule, validator.empty_identity)
        failure = "refused"
        services = apply_binding_rules([rule], await validator.login(row.credential(URL, NOW)), "dc1").services
    except ValueError, RPCError:
        return failure
    return services[0].service_name if services else "denied"


@pytest.mark.gate
def test_login_decisions_match_consul():
    async def verdicts():
        return {name: await verdict(source, row) for name, source, row in rows()}

    consul, ours = json.loads(GOLDEN.read_text()), run_async(verdicts())
    assert ours == {
        name: DIFFERENCES.get(name.partition(": ")[2], consul_verdict) for name, consul_verdict in consul.items()
    }
    assert {name.partition(": ")[2] for name in ours if ours[name] != consul[name]} == DIFFERENCES.keys()


def make_identity(**claims):
    return jwt.identity_from_claims(JWTConfig(claim_mappings={"team": "team", "unit": "unit"}), claims)


@pytest.mark.parametrize(
    ("kind", "name", "variables"),
    [
        ("role", "of-${value.team}", None),
        ("policy", "${ value.team }", None),
        ("node", "${value.team}", None),
        ("templated-policy", "builtin/service", ACLTemplatedPolicyVariables(name="${value.team}")),
    ],
)
def test_selector_exclusion_is_case_insensitive(kind, name, variables):
    rules = [ACLBindingRule(bind_type=kind, bind_name=name, bind_vars=variables, selector="value.team != bank")]
    no_bindings = apply_binding_rules([], make_identity(), "dc1")
    assert (
        apply_binding_rules(rules, make_identity(team="BANK"), "dc1")
        == no_bindings
        != apply_binding_rules(rules, make_identity(team="SHOP"), "dc1")
    )


@pytest.mark.parametrize(
    ("pattern", "excluded"),
    [("^BANK$", "bank"), (r"^(?P<N>Bank)\D", "banks"), ("[A-Z]", "Bank"), (r"\p{Lu}|\W|[[:upper:]]", "Bank")],
)
def test_uppercase_selector_excludes_only_matching_bind_name(pattern, excluded):
    rules = [
        ACLBindingRule(bind_type="role", bind_name="${value.team}", selector=f"value.team not matches `{pattern}`")
    ]
    assert [apply_binding_rules(rules, make_identity(team=team), "dc1").roles for team in (excluded, "shop")] == [
        (),
        ("shop",),
    ]


def test_claim_outside_bind_name_is_case_sensitive():
    rules = [ACLBindingRule(bind_type="role", bind_name="${value.team}", selector="value.unit != bank")]
    assert apply_binding_rules(rules, make_identity(team="a", unit="BANK"), "dc1").roles == ("a",)


def test_only_google_issuer_may_omit_scheme():
    def check(host):
        jwt.check_claims(JWTConfig(oidc_discovery_url=f"https://{host}"), {"iss": host, "exp": NOW + 1}, NOW)

    check("accounts.google.com")
    with pytest.raises(ValueError, match="invalid issuer"):
        check("provider.test")
