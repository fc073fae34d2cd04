"""Watches as values: what they ask, when there is news, how handlers are named, and the shapes handed over."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.watch import handler, shapes
from pyconsul_agent.watch.handler import HTTP, Script
from pyconsul_agent.watch.plan import RETRY_S_MAX, TYPES, Failure, InvalidWatchError, WatchUpdate, parse


def body(value):
    return json.dumps(value).encode()


@pytest.mark.parametrize(
    ("definition", "path", "query"),
    [
        ({"type": "key", "key": "a/b"}, "/v1/kv/a/b", {}),
        ({"type": "keyprefix", "prefix": "a/", "stale": True}, "/v1/kv/a/", {"recurse": "", "stale": ""}),
        ({"type": "key", "key": "/a/b"}, "/v1/kv/a/b", {}),
        ({"type": "keyprefix", "prefix": "/"}, "/v1/kv/", {"recurse": ""}),
        ({"type": "services", "datacenter": "dc2"}, "/v1/catalog/services", {"dc": "dc2"}),
        ({"type": "nodes", "filter": "Node == a"}, "/v1/catalog/nodes", {"filter": "Node == a"}),
        (
            {"type": "service", "service": "web", "tag": ["a", "b"], "passingonly": True},
            "/v1/health/service/web",
            {"tag": ["a", "b"], "passing": "1"},
        ),
        ({"type": "service", "service": "web", "tag": "a"}, "/v1/health/service/web", {"tag": ["a"]}),
        ({"type": "checks"}, "/v1/health/state/any", {}),
        ({"type": "checks", "state": "critical"}, "/v1/health/state/critical", {}),
        ({"type": "checks", "service": "web"}, "/v1/health/checks/web", {}),
        ({"type": "event", "name": "deploy"}, "/v1/event/list", {"name": "deploy"}),
    ],
)
def test_each_watch_type_queries_its_endpoint(definition, path, query):
    request = parse(definition).request()
    assert (request.path, request.query) == (path, query)


@pytest.mark.parametrize(
    ("definition", "text"),
    [
        ({}, "Watch type must be specified"),
        ({"type": "zz"}, "Unsupported watch type: zz"),
        ({"type": "connect_roots"}, "Type connect_roots is not supported in the CLI tool"),
        ({"type": "key"}, "Must specify a single key to watch"),
        ({"type": "keyprefix"}, "Must specify a single prefix to watch"),
        ({"type": "service"}, "Must specify a single service to watch"),
        ({"type": "checks", "service": "a", "state": "any"}, "Cannot specify service and state"),
        ({"type": "key", "key": 1}, "Expecting key to be a string"),
        ({"type": "nodes", "stale": "yes"}, "Expecting stale to be a boolean"),
        ({"type": "service", "service": "a", "tag": 1}, "Expecting tag to be a string or []string"),
        ({"type": "service", "service": "a", "tag": ["a", 1]}, "Index 1 of tag expected to be string"),
        ({"type": "nodes", "key": "a", "name": "b"}, "Invalid parameters: [key name]"),
        ({"type": "event", "stale": True}, "Invalid parameters: [stale]"),
    ],
)
def test_invalid_definition_error_matches_consul(definition, text):
    with pytest.raises(InvalidWatchError) as exc_info:
        parse(definition)
    assert str(exc_info.value) == text


def test_first_result_fires_even_when_empty():
    plan = parse({"type": "key", "key": "a"})
    assert plan.handle_response(404, 7, b"") == WatchUpdate(None, 7)
    assert plan.request().query == {"index": "7"}


def test_only_changed_results_fire():
    plan = parse({"type": "services"})
    assert isinstance(plan.handle_response(200, 5, body({"web": ["a"]})), WatchUpdate)
    assert plan.handle_response(200, 5, body({"web": ["b"]})) is None  # the wait was over: same index
    assert plan.handle_response(200, 6, body({"web": ["a"]})) is None  # something else changed
    assert plan.handle_response(200, 7, body({"web": ["b"]})) == WatchUpdate({"web": ["b"]}, 7)


def test_index_regression_resets_watch():
    plan = parse({"type": "services"})
    plan.handle_response(200, 50, body({}))
    assert plan.handle_response(200, 3, body({"a": []})) == WatchUpdate({"a": []}, 3)
    assert plan.request().query == {}


def test_failure_backoff_is_capped():
    plan = parse({"type": "nodes"})
    delays = [plan.handle_failure("x").retry_s for _ in range(10)]
    assert delays[:3] == [5.0, 20.0, 45.0]
    assert delays[-1] == RETRY_S_MAX
    plan.handle_response(200, 1, body([]))
    assert plan.handle_failure("x").retry_s == 5.0


def test_unchanged_result_after_failure_does_not_fire():
    plan = parse({"type": "services"})
    plan.handle_response(200, 5, body({"web": []}))
    plan.handle_failure("gone")
    assert plan.request().query == {}
    assert plan.handle_response(200, 5, body({"web": []})) is None


def test_error_response_includes_server_message():
    nodes, key = parse({"type": "nodes"}), parse({"type": "key", "key": "a"})
    assert nodes.handle_response(500, 0, b"No cluster leader\n") == Failure(
        "Unexpected response code: 500 (No cluster leader)", 5.0
    )
    assert key.handle_response(403, 0, b"ACL not found") == Failure(
        "Unexpected response code: 403 (ACL not found)", 5.0
    )


@given(st.sampled_from(TYPES), st.binary(max_size=200))
def test_arbitrary_response_yields_update_or_failure_without_raising(kind, data):
    required_params = {"key": {"key": "a"}, "keyprefix": {"prefix": "a"}, "service": {"service": "a"}}
    outcome = parse({"type": kind, **required_params.get(kind, {})}).handle_response(200, 1, data)
    assert isinstance(outcome, WatchUpdate | Failure)


EVENTS = [
    {"ID": f"{n:08x}-0000-4000-8000-000000000000", "Name": "deploy", "Payload": None, "Version": 1, "LTime": n}
    for n in (1, 2, 3)
]


def event_index(event):
    digits = event["ID"].replace("-", "")
    return int(digits[:16], 16) ^ int(digits[16:], 16)


def test_events_are_delivered_once_across_failures():
    plan = parse({"type": "event"})
    first = plan.handle_response(200, event_index(EVENTS[1]), body(EVENTS[:2]))
    assert [event["LTime"] for event in first.value] == [1, 2]
    plan.handle_failure("gone")
    assert plan.handle_response(200, event_index(EVENTS[1]), body(EVENTS[:2])) is None
    second = plan.handle_response(200, event_index(EVENTS[2]), body(EVENTS))
    assert [event["LTime"] for event in second.value] == [3]


def test_output_format_matches_go():
    update = WatchUpdate({"Key": "<a>", "Value": None}, 3)
    assert update.compact() == b'{"Key":"\\u003ca\\u003e","Value":null}\n'
    assert update.pretty() == '{\n    "Key": "\\u003ca\\u003e",\n    "Value": null\n}'


def test_service_fields_match_go_client_order():
    source = {"Address": "", "ID": "w", "Service": "web", "Tags": [], "Meta": {"b": "1", "a": "2"}, "Port": 1,
              "Weights": {"Passing": 1, "Warning": 1}, "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}},
              "Connect": {}, "RaftIndex": 1, "TaggedAddresses": {}}  # fmt: skip
    reshaped = shapes.reshape_service(source)
    assert list(reshaped) == [
        "ID", "Service", "Tags", "Meta", "Port", "Address", "Weights", "EnableTagOverride", "Proxy", "Connect",
    ]  # fmt: skip
    assert list(reshaped["Meta"]) == ["a", "b"]
    assert reshaped["Proxy"] == {"MeshGateway": {}, "Expose": {}}


# --- handlers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("definition", "wanted"),
    [
        ({"args": ["/bin/x", "a b"]}, Script(("/bin/x", "a b"))),
        ({"args": "x y"}, Script(("/bin/sh", "-c", "x y"))),
        ({"handler": "x y", "handler_type": "script"}, Script(("/bin/sh", "-c", "x y"))),
        ({"handler_type": "http", "http_handler_config": {"path": "http://a"}}, HTTP("http://a")),
        (
            {"handler_type": "http", "http_handler_config": [{
                "path": "http://a", "method": "PUT", "timeout": "3s", "tls_skip_verify": True,
                "header": {"X": ["1", "2"], "Y": "3"},
            }]},
            HTTP("http://a", "PUT", (("X", "1"), ("X", "2"), ("Y", "3")), 3.0, True),
        ),
    ],
)  # fmt: skip
def test_handlers_are_parsed_from_definitions(definition, wanted):
    assert handler.parse(definition, {}) == wanted


@pytest.mark.parametrize(
    ("definition", "text"),
    [
        ({}, "Must define a watch handler"),
        ({"handler": "x", "args": ["y"]}, "Only one watch handler allowed"),
        ({"handler_type": "http"}, "requires 'http_handler_config'"),
        ({"handler_type": "http", "http_handler_config": {}}, "Requires 'path' to be set"),
        ({"handler_type": "http", "http_handler_config": {"path": "a", "timeout": "x"}}, "Failed to parse timeout"),
        ({"handler_type": "http", "http_handler_config": {"path": "a", "header": {"x": 1}}}, "header x"),
        ({"handler_type": "mail", "handler": "x"}, "not recognized"),
        ({"args": [1]}, "Watch args must be a list of strings"),
    ],
)
def test_invalid_handlers_are_rejected(definition, text):
    with pytest.raises(InvalidWatchError) as exc_info:
        handler.parse(definition, {})
    assert text in str(exc_info.value)


def test_shell_handler_receives_index():
    assert handler.shell_arguments("a | b", {"SHELL": "/bin/zsh"}) == ("/bin/zsh", "-c", "a | b")
    assert handler.environment({"A": "1"}, 7) == {"A": "1", "CONSUL_INDEX": "7"}
    assert handler.headers(HTTP("u", headers=(("A", "b"),)), WatchUpdate(None, 7)) == [
        ("Content-Type", "application/json"), ("X-Consul-Index", "7"), ("A", "b"),
    ]  # fmt: skip


def test_prefix_watch_notices_a_deletion_whose_tombstone_is_gone():
    plan = parse({"type": "keyprefix", "prefix": "app/"})
    rows = [{"Key": "app/password", "ModifyIndex": 5}, {"Key": "app/port", "ModifyIndex": 6}]
    assert plan.handle_response(200, 6, body(rows)) is not None
    assert plan.handle_response(200, 6, body(rows)) is None
    assert [row["Key"] for row in plan.handle_response(200, 6, body(rows[1:])).value] == ["app/port"]
