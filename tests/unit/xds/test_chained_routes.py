"""A gateway's rule joined with a service's router decides as the two would, one after the other."""

import itertools
import re

import pytest

from pyconsul_agent.structs.config_options import HTTPHeaderModifiers
from pyconsul_agent.structs.config_routing import ServiceRouteDestination
from pyconsul_agent.xds.api_routes import service_routes
from pyconsul_agent.xds.chained_routes import merge_router_routes

PATHS = ["/" + "/".join(parts) for n in range(4) for parts in itertools.product(("a", "b", "ab", "A", ""), repeat=n)]
GATEWAY_MATCHES = [
    {"prefix": "/"},
    {"prefix": "/a"},
    {"prefix": "/a/"},
    {"path": "/a/b"},
    {"safe_regex": {"regex": "/[ab]+/.*"}},
]
ROUTER_MATCHES = [
    {"prefix": "/a"},
    {"prefix": "/b/"},
    {"prefix": "/a/b", "case_sensitive": False},
    {"path": "/a/b"},
    {"path": "/b/a"},
    {"path": "/b/A", "case_sensitive": False},
    {"safe_regex": {"regex": "^/b/a+"}},
    {"safe_regex": {"regex": "/a/(a|b)$"}},
    {"safe_regex": {"regex": "/b/a|/a/b"}},
]
DEFAULT = {"match": {"prefix": "/"}, "route": {"cluster": "default"}}


def matches(matcher, text):
    if matcher.get("ignore_case") or matcher.get("case_sensitive") is False:
        matcher, text = {kind: str(value).lower() for kind, value in matcher.items()}, text.lower()
    if "safe_regex" in matcher:
        return bool(re.fullmatch(matcher["safe_regex"]["regex"], text))
    if "prefix" in matcher:
        return text.startswith(matcher["prefix"])
    return text == matcher.get("path", matcher.get("exact"))


def route_request(rows, path, **headers):
    """Return the cluster and the path as Envoy would, or None if no route matches."""
    headers[":path"] = path + "?q=b"
    for row in rows:
        match = row["match"]
        conditions = [
            (condition["string_match"], headers.get(condition["name"], "")) for condition in match.get("headers", ())
        ]
        if not matches(match, path) or not all(matches(*condition) for condition in conditions):
            continue
        action = row["route"]
        if rewrite := action.get("regex_rewrite"):
            path = re.sub(rewrite["pattern"]["regex"], rewrite["substitution"], path)
        elif rewrite := action.get("prefix_rewrite"):
            path = rewrite + path[len(match.get("prefix", path)) :]
        return action.get("cluster"), path
    return None


@pytest.mark.parametrize("outer", GATEWAY_MATCHES, ids=str)
def test_router_matches_rewritten_path(outer):
    outer = {**outer, "headers": [], "query_parameters": []}
    for rewrite, inner, inner_rewrite in itertools.product(("", "/", "/b/", "/a/b"), ROUTER_MATCHES, ("", "/x/")):
        if inner_rewrite and "safe_regex" in inner:
            continue  # a router cannot have both
        router = [{"match": inner, "route": {"cluster": "special", "prefix_rewrite": inner_rewrite}}, DEFAULT]
        filters = ServiceRouteDestination(prefix_rewrite=rewrite)
        try:
            merged = merge_router_routes(outer, filters, router)
        except ValueError:
            assert rewrite
            assert "prefix" in outer
            assert "safe_regex" in inner
            continue
        for path in PATHS:
            first = route_request([{"match": outer, "route": {"prefix_rewrite": rewrite}}], path)
            assert route_request(merged, path) == (first and route_request(router, first[1])), (
                rewrite,
                inner,
                inner_rewrite,
                path,
            )


def test_regex_incompatible_with_rewrite_is_rejected():
    outer = {"prefix": "/shop/", "headers": [], "query_parameters": []}
    router = [{"match": {"safe_regex": {"regex": ".*/admin"}}, "route": {"cluster": "special"}}, DEFAULT]
    with pytest.raises(ValueError, match="cannot follow a URLRewrite"):
        merge_router_routes(outer, ServiceRouteDestination(prefix_rewrite="/"), router)


@pytest.mark.parametrize(
    ("changes", "without", "with_header"),
    [
        ({}, "default", "special"),
        ({"remove": ("x-debug",)}, "default", "default"),
        ({"set": {"x-debug": "no"}}, "default", "default"),
        ({"set": {"x-debug": "yes"}}, "special", "special"),
        ({"add": {"x-debug": "yes"}}, "special", "special"),
    ],
)
def test_router_matches_modified_headers(changes, without, with_header):
    debug = {"prefix": "/", "headers": [{"name": "x-debug", "string_match": {"exact": "yes"}}]}
    outer = {"prefix": "/", "headers": [], "query_parameters": []}
    filters = ServiceRouteDestination(request_headers=HTTPHeaderModifiers(**changes))
    merged = merge_router_routes(outer, filters, [{"match": debug, "route": {"cluster": "special"}}, DEFAULT])
    assert (route_request(merged, "/")[0], route_request(merged, "/", **{"x-debug": "yes"})[0]) == (
        without,
        with_header,
    )


@pytest.mark.parametrize(
    ("rewrite", "path", "expected"),
    [
        ("/", "/v1", ("default", "/")),
        ("/", "/v1/", ("default", "/")),
        ("/", "/v1/a//b", ("default", "/a//b")),
        ("/", "/v1/admin", ("special", "/admin")),
        ("/v2/", "/v1/a", ("default", "/v2/a")),
        ("/v2", "/v1/a", ("default", "/v2/a")),
        ("", "/v1/a", ("default", "/v1/a")),
    ],
)
def test_replaced_prefix_is_followed_by_one_slash(rewrite, path, expected):
    match = {"prefix": "/v1", "headers": [], "query_parameters": []}
    router = [{"match": {"prefix": "/admin"}, "route": {"cluster": "special"}}, DEFAULT]
    rows = service_routes(match, ServiceRouteDestination(prefix_rewrite=rewrite), router)
    assert route_request(rows, path) == expected
