"""The rules for callers from cluster peers, and which of their roots and names are trusted."""

import itertools
import re

import pytest

from pyconsul_agent.structs.catalog import NodeService, PeeringServiceMeta, ServiceConnect
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.structs.peering import TrustBundle
from pyconsul_agent.xds import peer_rbac, peers
from pyconsul_agent.xds.snapshot import Destination, PeerCallers, PeerTrust

ORIGINS = ("", "shop", "rival")
GATEWAY = "spiffe://own.consul/gateway/mesh/dc/dc1"


def uri(peer, service="web"):
    return f"spiffe://{peer or 'own'}.consul/ns/default/dc/dc1/svc/{service}"


def trust(peer):
    return PeerTrust((peer,) if peer else (), f"{peer or 'own'}.consul", ("root",))


def build_rules(intentions, *, is_http, default_allow=False, trusts=("shop", "rival")):
    at_peers = [row for row in intentions if row.source_peer]
    callers = PeerCallers(own=trust(""), gateway=GATEWAY, trusts=[*map(trust, trusts)], intentions=at_peers)
    local = [row for row in intentions if not row.source_peer]
    destination = Destination("db", "", IssuedCert(), local, default_allow, peers=callers if trusts else None)
    return peer_rbac.rules(destination, is_http=is_http, verifiers={})


def intention(peer, name, action="allow"):
    return Intention(source_peer=peer, source_name=name, action=action, precedence=8 if name == "*" else 9)


def matches(matcher, text):
    ((kind, value),) = matcher.items()
    if kind == "safe_regex":
        return re.fullmatch(value["regex"], text) is not None
    return {"exact": text.__eq__, "prefix": text.startswith, "suffix": text.endswith, "contains": text.__contains__}[
        kind
    ](value)


def rule_matches(rule, names, header):
    """Evaluate as Envoy does, where any name of the certificate may match."""
    ((kind, inner),) = rule.items()
    match kind:
        case "not_id":
            return not rule_matches(inner, names, header)
        case "and_ids" | "or_ids":
            return (all if kind == "and_ids" else any)(rule_matches(child, names, header) for child in inner["ids"])
        case "authenticated":
            return any(matches(inner["principal_name"], name) for name in names)
        case "header":
            return matches(inner["string_match"], header)
    return {"any": True}[kind]


def is_admitted(rbac_rules, names, header=""):
    return any(
        rule_matches(rule, names, header) for policy in rbac_rules["policies"].values() for rule in policy["principals"]
    )


def header_for(*uris, subject="", sender=GATEWAY):
    """Return the header after our gateway and the sidecar have each written an entry."""
    first = f'By={GATEWAY};Hash=0a;Cert="--%0A";Subject="{subject}"' + "".join(f";URI={san_uri}" for san_uri in uris)
    return f'{first},By={uri("", "db")};Hash=0b;Cert="--%0A";Subject="";URI={sender}'


def can_call(rbac_rules, peer, service, *, is_http):
    if is_http and peer:
        return is_admitted(rbac_rules, [GATEWAY], header_for(uri(peer, service)))
    return is_admitted(rbac_rules, [uri(peer, service)])


@pytest.mark.parametrize(("default_allow", "is_http"), list(itertools.product((False, True), repeat=2)))
def test_caller_is_authorized_by_intentions_for_its_cluster(default_allow, is_http):
    sources = [(peer, name) for peer in ("", "shop") for name in ("web", "*")]
    for actions in itertools.product(("", "allow", "deny"), repeat=len(sources)):
        actions_by_source = {source: action for source, action in zip(sources, actions, strict=True) if action}
        intentions = [intention(*source, action) for source, action in actions_by_source.items()]
        rbac_rules = build_rules(intentions, is_http=is_http, default_allow=default_allow)
        for peer, service in itertools.product(ORIGINS, ("web", "db", "cobweb")):
            action = actions_by_source.get((peer, service)) or actions_by_source.get((peer, "*"))
            expected = action == "allow" if action else default_allow
            assert can_call(rbac_rules, peer, service, is_http=is_http) == expected, (actions_by_source, peer, service)


@pytest.mark.parametrize("claimed", ["", "shop"])
def test_certificate_with_two_trust_domains_matches_neither(claimed):
    rbac_rules = build_rules([intention(claimed, "web")], is_http=False)
    assert is_admitted(rbac_rules, [uri(claimed)])
    assert not is_admitted(rbac_rules, [uri("rival"), uri(claimed)])


@pytest.mark.parametrize(
    ("names", "header"),
    [
        ([uri("", "job")], header_for(uri("shop"), sender=uri("", "job"))),
        ([uri("", "job"), GATEWAY], header_for(uri("shop"))),
        (["spiffe://own.consul/gateway/mesh/dc/dc2"], header_for(uri("shop"))),
        ([GATEWAY], header_for(uri("rival"), uri("shop"))),
        ([GATEWAY], header_for(uri("rival"), subject=f"O=x\\;URI={uri('shop')},By=spiffe://x")),
        ([GATEWAY], header_for(uri("shop", "job"), subject="O=/svc/web,By=spiffe://x")),
        ([GATEWAY], header_for(f"{uri('rival')},By=spiffe://x;Hash=1;URI={uri('shop')}")),
        ([GATEWAY], header_for(uri("shop", "web,By=x"))),
        ([GATEWAY], ""),
    ],
)
def test_caller_cannot_spoof_identity_header(names, header):
    rbac_rules = build_rules([intention("shop", "web")], is_http=True)
    assert is_admitted(rbac_rules, [GATEWAY], header_for(uri("shop"), subject="O=a\\,b"))
    assert not is_admitted(rbac_rules, names, header)


def test_connected_gateway_is_denied_after_unexport():
    rbac_rules = build_rules([intention("", "*")], is_http=True, default_allow=True, trusts=())
    assert is_admitted(rbac_rules, [uri("")])
    assert not is_admitted(rbac_rules, [GATEWAY], header_for(uri("shop")))


def bundle(peer, domain, *roots):
    return TrustBundle(peer_name=peer, trust_domain=domain, root_pems=roots)


def test_peer_cannot_add_root_to_foreign_trust_domain():
    bundles = [
        bundle("twin", "OWN.consul", "x"),
        bundle("east", "shop.consul", "a"),
        bundle("west", "shop.consul", "a\n", "b"),
        bundle("one", "same.consul", "c"),
        bundle("two", "same.consul", "d"),
        bundle("odd", "own.consul/ns", "e"),
    ]
    trusts, rejections = peers.peer_trusts(bundles, "own.consul")
    assert trusts == dict.fromkeys(("east", "west"), PeerTrust(("east", "west"), "shop.consul", ("a",)))
    assert set(rejections) == {"twin", "one", "two", "odd"}
    assert rejections["twin"] == "the peer has the same trust domain as this cluster, so mesh traffic is denied"


def test_peer_cannot_claim_names_outside_its_trust_domain():
    def meta(name, *identities):
        connect = ServiceConnect(peer_meta=PeeringServiceMeta(sni=(name,), spiffe_id=identities))
        return peers.imported_meta([CheckServiceNode(service=NodeService(connect=connect))], trust("shop"))

    name = "db.default.default.us.external.shop.consul"
    assert meta(name, uri(""), uri("shop")).spiffe_id == (uri("shop"),)
    assert meta(name, uri("")) is None
    assert meta("db.default.dc1.internal.own.consul", uri("shop")) is None
    assert meta("*.external.shop.consul", uri("shop")) is None
