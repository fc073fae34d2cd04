"""Builds the RBAC rules of a destination for its local callers and for those of each cluster peer.

Each origin gets the rules of its own intentions, under a condition that only callers of that origin meet.

Over TCP a peer's caller presents its own certificate. Envoy verifies that with the roots of the trust domain in its
first URI, but RBAC matches any of its names. A peer's CA could add a second name from another domain, so a certificate
that has names from two trusted domains belongs to no origin.

Over HTTP our mesh gateway has terminated the caller's TLS, and has replaced `x-forwarded-client-cert` with one entry
for the caller. The sidecar appends an entry for the gateway. The header is trusted only on a connection from that
gateway.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import jwt, rbac
from pyconsul_agent.xds.snapshot import Destination, PeerCallers, PeerTrust

XFCC_HEADER = "x-forwarded-client-cert"
_URI_PATTERN = r"[ -+\--:<-~]*"
_OTHER_FIELDS = r"[ -.0-~]*"
_XFCC_ENTRY = f"By={_URI_PATTERN};{_OTHER_FIELDS};URI={_URI_PATTERN}"
XFCC_TWO_ENTRIES = f"{_XFCC_ENTRY},{_XFCC_ENTRY}(?:;{_OTHER_FIELDS})?"
"""Matches a header where only the two `By` and two `URI` values contain a slash, and none has a comma or semicolon.

A caller can choose the subject and the alternative names of its certificate. In a header of this form, it cannot have
put an identity there. The identities are not part of the expression, because Envoy rejects expressions of that size.
"""
IS_SERVICE: Document = {"authenticated": {"principal_name": {"contains": "/ns/default/dc/"}}}


def rules(destination: Destination, *, is_http: bool, verifiers: jwt.Verifiers) -> Document:
    """Return the rules for all callers. An intention without `Peer` applies only to local ones."""

    def policies(
        intentions: Sequence[Intention], principal_of: rbac.PrincipalOf = rbac.certificate_principal
    ) -> Document:
        rbac_rules = rbac.rules(
            intentions,
            default_allow=destination.default_allow,
            is_http=is_http,
            verifiers=verifiers,
            principal_of=principal_of,
        )
        return dict(rbac_rules["policies"])

    all_policies = policies(destination.intentions)
    callers = destination.peers
    if is_http:
        # This applies even without peers: a gateway's connection outlives the listener that accepted it, and gets the
        # new routes.
        all_policies = _restrict_policies(all_policies, [IS_SERVICE])
    elif callers is not None:
        all_policies = _restrict_policies(all_policies, _origin_conditions(callers.own, callers))
    if callers is not None:
        for trust in callers.trusts:
            assert callers is not None
            # Peers that share a trust domain are indistinguishable, so a denial for any of them takes precedence.
            peer_intentions = [
                intention for intention in callers.intentions if intention.source_peer.lower() in trust.peers
            ]
            peer_intentions.sort(key=lambda intention: intention.action != "deny")
            if is_http:
                peer_policies = _restrict_policies(
                    policies(peer_intentions, _match_forwarded), _gateway_conditions(trust, callers)
                )
            else:
                peer_policies = _restrict_policies(policies(peer_intentions), _origin_conditions(trust, callers))
            all_policies |= {f"{name}-peer-{trust.peers[0]}": policy for name, policy in peer_policies.items()}
    return {"action": "ALLOW", "policies": all_policies}


def _restrict_policies(policies: Document, conditions: list[Document]) -> Document:
    return {
        name: {**policy, "principals": [{"and_ids": {"ids": [*conditions, {"or_ids": {"ids": policy["principals"]}}]}}]}
        for name, policy in policies.items()
    }


def _origin_conditions(origin: PeerTrust, callers: PeerCallers) -> list[Document]:
    other_principals = [
        _match_principal("prefix", trust.prefix) for trust in (callers.own, *callers.trusts) if trust is not origin
    ]
    return [_match_principal("prefix", origin.service_prefix), {"not_id": {"or_ids": {"ids": other_principals}}}]


def _gateway_conditions(origin: PeerTrust, callers: PeerCallers) -> list[Document]:
    return [
        _match_principal("exact", callers.gateway),
        {"not_id": IS_SERVICE},  # a service may have asked for the gateway's URI as a DNS name
        _match_header({"safe_regex": {"regex": XFCC_TWO_ENTRIES}}),
        _match_header({"contains": f";URI={origin.service_prefix}"}),
    ]


def _match_forwarded(service: str) -> Document:
    """Match the calling service in the first `x-forwarded-client-cert` entry."""
    return _match_header({"contains": f"{rbac.uri_suffix(service)},By=spiffe://"})


def _match_principal(match_type: str, text: str) -> Document:
    return {"authenticated": {"principal_name": {match_type: text}}}


def _match_header(matcher: Document) -> Document:
    return {"header": {"name": XFCC_HEADER, "string_match": matcher}}
