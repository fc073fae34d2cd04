"""The order of incremental xDS, acknowledgements and rejections."""

from pyconsul_agent.interfaces.xds import rejection_reason
from pyconsul_agent.wire.xds import CLUSTERS, ENDPOINTS, LISTENERS, ROUTES, DeltaRequest, Resource
from pyconsul_agent.xds.delta import Delta

KINDS = {"c": CLUSTERS, "e": ENDPOINTS, "l": LISTENERS, "r": ROUTES}


def offer(delta, text, *, is_complete=True):
    """`ca1` is version 1 of the cluster `a`; behind a slash comes its fallback."""
    resources = {kind: {} for kind in KINDS.values()}
    for word in text.split():
        version, _, fallback = word.partition("/")
        resources[KINDS[word[0]]][word[1]] = Resource(version, b"", Resource(fallback, b"") if fallback else None)
    delta.set_resources(resources, is_complete=is_complete)


def exchange(delta, rejected_version=None):
    """What is sent in each round, until nothing is."""
    rounds = []
    while responses := delta.take_responses():
        rounds.append([])
        assert delta.take_responses() == []
        assert len(rounds) < 10
        for response in responses:
            versions = [resource.version for resource in response.resources.values()]
            rounds[-1] += versions + [f"-{name}" for name in response.removed]
            delta.receive(
                DeltaRequest(
                    response.type_url, nonce=response.nonce, error="" if rejected_version in versions else None
                )
            )
    return [" ".join(updates) for updates in rounds]


def make_delta(text):
    delta = Delta()
    for kind in KINDS.values():
        delta.receive(DeltaRequest(kind, subscribe=("a", "b")))
    assert delta.take_responses() == []
    offer(delta, text)
    exchange(delta)
    return delta


def test_clusters_are_added_before_routes_and_removed_after():
    delta = make_delta("ca1 ea1 la1 ra1")
    offer(delta, "cb1 eb1 ez1 la1 ra2")
    assert exchange(delta) == ["cb1 eb1", "ra2", "-a"]


def test_endpoints_and_routes_are_resent_after_their_cluster_or_listener():
    delta = make_delta("ca1 ea1 cb1 eb1 la1 ra1")
    offer(delta, "ca2 ea1 cb1 eb1 la2 ra1")
    assert exchange(delta) == ["ca2 ea1", "la2 ra1"]


def test_rejected_resource_uses_fallback_without_blocking_others():
    delta = make_delta("ca1 la1 lb1")
    offer(delta, "ca1 la2/la0 lb2")
    assert exchange(delta, rejected_version="la2") == ["la2 lb2", "la2", "la0", "lb2"]
    delta.retry()
    assert exchange(delta) == ["la2"]


def test_cluster_is_kept_while_route_update_is_rejected():
    delta = make_delta("ca1 la1 ra1")
    offer(delta, "cb1 la1 ra2")
    assert exchange(delta, rejected_version="ra2") == ["cb1", "ra2"]


def test_initial_resources_are_removed_only_after_full_sync():
    delta = Delta()
    delta.receive(DeltaRequest(LISTENERS, initial_versions={"b": "lb1"}))
    offer(delta, "la1", is_complete=False)
    assert exchange(delta) == ["la1"]
    offer(delta, "la1")
    assert exchange(delta) == ["-b"]


def test_key_quoted_by_envoy_is_not_logged():
    envoy_error = (
        'key { inline_string: "-----BEGIN EC PRIVATE KEY-----\\nabc\\n-----END EC PRIVATE KEY-----" }\n: invalid'
    )
    assert rejection_reason(envoy_error) == 'key { inline_string: "<PEM>" } : invalid'


def test_rejection_omits_inline_jwks():
    text = r'invalid header: local_jwks { inline_string: "{\"k\": \"secret\"}" } forward: true'
    assert rejection_reason(text) == 'invalid header: local_jwks { inline_string: "<hidden>" } forward: true'


def test_both_forms_of_a_certificate_path_give_the_same_rejection_reason():
    assert rejection_reason("Invalid path: /etc/../tls/./a.crt") == "Invalid path: /etc/../tls/a.crt"
    assert rejection_reason("Invalid path: ./a.crt") == "Invalid path: a.crt"
