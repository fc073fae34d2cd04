"""The parts of the search itself: exceptions, shrinking, files of sequences, verdicts of RBAC rules."""

from dataclasses import replace

import pytest

from conformance.differences import envoy, sequences
from conformance.differences.compare import Difference, compare
from conformance.differences.exceptions import EXCEPTIONS, explanation
from conformance.differences.families import FAMILIES, make_read
from conformance.differences.messages import SECRETS, Reply, Request
from conformance.differences.shrink import shrink
from conformance.differences.writes import Writer
from tests.support.processes import ROOT


def register(**members):
    """A write to the catalog."""
    return Request("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "10.0.0.1"} | members)


@pytest.mark.parametrize("exception", EXCEPTIONS, ids=lambda exception: exception.line[:40])
def test_known_difference_quote_appears_once_in_manual(exception):
    """It ends when its line does."""
    assert (ROOT / "docs" / exception.page).read_text().count(exception.line) == 1


def test_known_difference_matches_only_its_own_case():
    """A lower index, or the refusal of a registration with a service, is still reported."""
    refusal, read = Difference("status", "403 for 200 Permission denied", "", True), make_read("/v1/catalog/nodes")
    assert explanation(refusal, [register()])
    assert not explanation(refusal, [register(), register(Service={"Service": "web"})])
    assert explanation(Difference("index", "higher", 9, 8, read), [register()])
    assert not explanation(Difference("index", "lower", 8, 9, read), [register()])
    assert not explanation(Difference("state", ".Address", "a", "b", read), [register(), register(Node="N1")])


def test_topology_exception_covers_only_connect_native_services():
    """A native caller lacks its upstreams; another caller may not."""
    read = replace(make_read("/v1/internal/ui/service-topology/web?kind="), route="internal/ui/service-topology")
    [difference] = compare(Reply(200, {"Upstreams": []}), Reply(200, {"Upstreams": [{"Name": "db"}]}), read)
    for name, is_covered in (("web", True), ("api", False)):
        native = {"Service": name, "Connect": {"Native": True}}
        assert bool(explanation(replace(difference, instances=[native]), [register()])) is is_covered


def test_ingress_wildcard_exception_excludes_services_with_instance_and_proxy():
    """Only its proxy, or only its instance, is not enough for an ingress gateway's `*`."""
    entry = {"Kind": "ingress-gateway", "Name": "in", "Listeners": [{"Services": [{"Name": "*"}]}]}
    read = replace(make_read("/v1/health/ingress/web"), route="health/ingress")
    [difference] = compare(Reply(200, []), Reply(200, [{"Service": {"Service": "in"}}]), read)
    instance = {"Service": "web", "Connect": {}, "Proxy": {}}
    proxy = {"Service": "web-proxy", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
    for instances, is_covered in (([instance], True), ([proxy], True), ([instance, proxy], False)):
        steps = [Request("PUT", "/v1/config", entry)]
        assert bool(explanation(replace(difference, instances=instances), steps)) is is_covered


def test_node_services_exception_does_not_hide_leaks():
    """An instance that we show must be one that the token may read by its name."""
    read, row = replace(make_read("/v1/catalog/node/n1"), route="@catalog/node"), {"Node": "n1", "ID": "s1"}
    [difference] = compare(Reply(200, {"Services": {"s1": row}}), Reply(200, {"Services": {}}), read)
    assert explanation(replace(difference, instances=[row]), [register()])
    assert not explanation(difference, [register()])


def test_intention_exception_requires_wildcard_destination():
    """Any other verdict that differs would expose a service, or take it down."""
    read = replace(make_read("ENVOY:web-sidecar-proxy"), route="ENVOY:{p}")
    to_all, from_all = (
        Request("PUT", f"/v1/connect/intentions/exact?{pair}", {"Action": action})
        for pair, action in (("source=api&destination=*", "allow"), ("source=*&destination=web", "deny"))
    )
    api, db = (Difference("answer", ".Listeners.*.Chains.Denied", f"{name}/a", "", read) for name in ("api", "db"))
    assert explanation(api, [to_all, from_all])
    assert not explanation(db, [to_all, from_all])
    assert not explanation(api, [to_all])
    difference = Difference("answer", ".Listeners.*.Chains.Denied", "", "api/a", read)
    assert not explanation(difference, [to_all, from_all])


def test_shrinking_keeps_relevant_steps_and_fields():
    """Here a tag in one step, and the last step."""
    steps = [register(), register(Service={"Tags": ["a", "b"], "Port": 1}, ID="x"), register(), register(ID="y")]
    assert shrink(steps, lambda fewer: "'b'" in str(fewer)) == [register(Service={"Tags": ["b"]}), register()]


@pytest.mark.parametrize("family", FAMILIES)
def test_seeded_sequence_is_reproducible_and_round_trips_through_text(family):
    """With their tokens and placeholders."""
    reads = [make_read("A:web.virtual"), make_read("/v1/kv/a", SECRETS[0])]
    text = sequences.SavedSequence("about", True, Writer(7, family).sequence(), reads).text()
    assert sequences.parse(text) == sequences.SavedSequence("about", True, Writer(7, family).sequence(), reads)


def test_allowlist_and_denylist_rules_are_equivalent():
    """Ours are of the first form, Consul's of either."""
    by_suffix = {"authenticated": {"principal_name": {"suffix": "/svc/web"}}}
    by_pattern = {"authenticated": {"principal_name": {"safe_regex": {"regex": "^spiffe://.*/svc/web$"}}}}
    for rules in (
        {"policies": {"a": {"principals": [{"not_id": by_suffix}], "permissions": [{"any": 1}]}}},
        {"action": "DENY", "policies": {"a": {"principals": [by_pattern], "permissions": [{"any": 1}]}}},
    ):
        assert [envoy.is_allowed(rules, source, "/a") for source in ("web", "db")] == [False, True]


def test_local_exceptions_do_not_hide_a_lost_report():
    """An edit or a restart may lose a report only if the check has moved, left the file or changed its type."""
    read = replace(make_read("/v1/agent/checks"), route="agent/checks", stored=True)
    ours, real = (
        Reply(200, {"c1": {"CheckID": "c1", "ServiceID": "", "Status": status, "Output": output}})
        for status, output in (("critical", ""), ("passing", "report1"))
    )
    difference = compare(ours, real, read)[0]
    check = {"name": "c1", "ttl": "1h"}
    reload = Request("RELOAD", "/v1/agent/reload", {"checks": [check]})
    steps = [reload, Request("PUT", "/v1/agent/check/pass/c1?note=report1")]
    edit = Request("PUT", "/v1/agent/check/register", check | {"ttl": "2h"})
    for last_step in (edit, reload, replace(reload, method="RESTART")):
        assert not explanation(difference, [*steps, last_step])
        assert explanation(difference, [*steps, replace(reload, body={}), last_step])
    assert explanation(difference, [*steps, replace(edit, body=check | {"service_id": "web"})])
