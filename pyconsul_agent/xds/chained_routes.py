"""Combines an API gateway rule with the routes of its service's own router.

The router applies to the request after the gateway's filters have modified it. But Envoy selects a route only once,
based on the request that the client sent. So each route of the router is translated back into a condition on that
request. For example, if the gateway rewrites `/shop/` to `/`, the router's prefix `/admin` becomes the prefix
`/shop/admin`.

compat: Consul skips the service's router.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.config_options import HTTPHeaderModifiers
from pyconsul_agent.structs.config_routing import ServiceRouteDestination
from pyconsul_agent.wire.go.regexp import compile_regexp
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements, outbound

UNAVAILABLE: Document = {"direct_response": {"status": 503}}
PATH_FIELDS = ("prefix", "path", "safe_regex", "case_sensitive")


class _JoinedPath(Record):
    """The path fields of a joined route's match, and the fields of its action that rewrite the path."""

    match: Document
    rewrite: Document
    conditions: Sequence[Document] = ()
    """Additional conditions on the `:path` header, needed because a match has only one path field."""


def merge_router_routes(
    match: Document, filters: ServiceRouteDestination, inner_rows: Sequence[Document]
) -> list[Document]:
    """Return the routes for requests that have this match. Raises ValueError if the router cannot be translated.

    The gateway's timeouts and retries replace those of the router. Its header changes come before the router's.
    """
    action_fields = {name: value for name, value in outbound.route_action_fields(filters).items() if value is not None}
    rows = []
    for inner_route in inner_rows:
        headers = _header_conditions(inner_route["match"].get("headers", ()), filters.request_headers)
        if headers is None:
            continue
        path = _join_paths(
            match, filters.prefix_rewrite, inner_route["match"], inner_route["route"].get("prefix_rewrite") or ""
        )
        if path is None:
            continue
        joined_match = {
            **path.match,
            "headers": [*match["headers"], *headers, *path.conditions],
            "query_parameters": [*match["query_parameters"], *inner_route["match"].get("query_parameters", ())],
        }
        action = {**inner_route["route"], **action_fields, "prefix_rewrite": None, **path.rewrite}
        rows.append(
            {"match": joined_match, "route": action, **header_fields(elements.header_changes(filters), inner_route)}
        )
        if joined_match == match:
            return rows  # this route matches all requests
    return [*rows, {"match": match, **UNAVAILABLE}]


def header_fields(first: Document, second: Document) -> Document:
    """Merge the header changes of two routes or clusters, as if the second were applied after the first."""
    fields: Document = {}
    for direction in ("request", "response"):
        add_key = f"{direction}_headers_to_add"
        remove_key = f"{direction}_headers_to_remove"
        removed_names = {name.lower() for name in second.get(remove_key, ())}
        removed_names |= {
            header["header"]["key"].lower()
            for header in second.get(add_key, ())
            if header["append_action"] == "OVERWRITE_IF_EXISTS_OR_ADD"
        }
        kept_headers = [
            header for header in first.get(add_key, ()) if header["header"]["key"].lower() not in removed_names
        ]
        fields[add_key] = [*kept_headers, *second.get(add_key, ())]
        fields[remove_key] = [*first.get(remove_key, ()), *second.get(remove_key, ())]
    return fields


# --- headers ----------------------------------------------------------------------------------------------------


def _header_conditions(conditions: Sequence[Document], changes: HTTPHeaderModifiers | None) -> list[Document] | None:
    """Return the router's conditions that depend on the client, or None if the route can never match.

    Conditions on headers that the gateway sets or removes are evaluated here. A client must not be able to reach a
    route by sending a header that the gateway removes.
    """
    changes = changes or HTTPHeaderModifiers()
    added_headers = changes.add or {}
    removed_names = changes.remove or ()
    fixed_values: dict[str, str | None] = {name: added_headers.get(name) for name in removed_names}
    fixed_values |= changes.set or {}
    remaining_conditions = []
    for condition in conditions:
        name = condition["name"].lower()
        if name in fixed_values:
            if not _header_matches(condition, fixed_values[name]):
                return None
        elif name in added_headers and _header_matches(condition, added_headers[name]):
            continue
        elif name in added_headers and condition.get("invert_match"):
            return None
        else:
            remaining_conditions.append(condition)
    return remaining_conditions


def _header_matches(condition: Document, value: str | None) -> bool:
    is_inverted = bool(condition.get("invert_match"))
    if not condition.get("string_match"):
        return (value is not None) != is_inverted
    return value is not None and _string_matches(condition["string_match"], value) != is_inverted


def _string_matches(matcher: Document, text: str) -> bool:
    if "safe_regex" in matcher:
        return compile_regexp(f"^(?:{matcher['safe_regex']['regex']})$").matches(text)
    if "prefix" in matcher:
        return text.startswith(matcher["prefix"])
    if "suffix" in matcher:
        return text.endswith(matcher["suffix"])
    return text == str(matcher["exact"])


# --- paths ------------------------------------------------------------------------------------------------------


def _join_paths(outer: Document, outer_rewrite: str, inner: Document, inner_rewrite: str) -> _JoinedPath | None:
    """Combine the gateway's path match with the router's. Return None if no request can match both."""
    outer_match = {name: outer[name] for name in PATH_FIELDS if name in outer}
    if "prefix" in outer:
        return _join_below_prefix(outer["prefix"], outer_rewrite, inner, inner_rewrite)
    if "path" in outer or outer_rewrite:
        # The router always sees the same path, because a rewrite replaces all that the gateway has matched.
        rewritten_path = outer_rewrite or outer["path"]
        if not _matches_path(inner, rewritten_path):
            return None
        return _JoinedPath(
            outer_match, _rewrite_fields(_apply_rewrite(inner, inner_rewrite, rewritten_path) or outer_rewrite)
        )
    return _join_within_regex(outer_match, inner, inner_rewrite)


def _join_below_prefix(prefix: str, rewrite: str, inner: Document, inner_rewrite: str) -> _JoinedPath | None:
    rewritten_prefix = rewrite or prefix
    if "safe_regex" in inner:
        return _regex_below_prefix(prefix, rewritten_prefix, inner["safe_regex"]["regex"])
    if "prefix" in inner and _matches_path(inner, rewritten_prefix):
        return _JoinedPath(
            {"prefix": prefix}, _rewrite_fields(_apply_rewrite(inner, inner_rewrite, rewritten_prefix) or rewrite)
        )
    field = "prefix" if "prefix" in inner else "path"
    if not _fold_case(inner, inner[field]).startswith(_fold_case(inner, rewritten_prefix)):
        return None
    path_suffix = inner[field][len(rewritten_prefix) :]
    action = _rewrite_fields(inner_rewrite or (rewrite and rewrite + path_suffix))
    if inner.get("case_sensitive") is False:
        if rewrite and not inner_rewrite:  # the rest must keep the client's letter case
            action = _prefix_replacement(re.escape(prefix), rewrite)
        return _JoinedPath(
            {field: prefix + path_suffix, "case_sensitive": False}, action, [_path_header_matcher({"prefix": prefix})]
        )
    return _JoinedPath({field: prefix + path_suffix}, action)


def _regex_below_prefix(prefix: str, rewritten_prefix: str, regex: str) -> _JoinedPath | None:
    if rewritten_prefix == prefix:
        return _JoinedPath({"safe_regex": {"regex": regex}}, {}, [_path_header_matcher({"prefix": prefix})])
    literal, regex_suffix = elements.split_literal_prefix(regex)
    if literal.startswith(rewritten_prefix):
        outer_regex = re.escape(prefix + literal[len(rewritten_prefix) :]) + regex_suffix
        return _JoinedPath(
            {"safe_regex": {"regex": outer_regex}}, _prefix_replacement(re.escape(prefix), rewritten_prefix)
        )
    if not rewritten_prefix.startswith(literal):
        return None
    raise ValueError(
        f"the service router's PathRegex {regex} cannot follow a URLRewrite, unless it starts with {rewritten_prefix}"
    )


def _join_within_regex(outer: Document, inner: Document, inner_rewrite: str) -> _JoinedPath | None:
    ignores_case = inner.get("case_sensitive") is False
    if "safe_regex" in inner:
        # `:path` includes the query, which a path expression must not see.
        regex = inner["safe_regex"]["regex"].removesuffix("$")
        return _JoinedPath(outer, {}, [_path_header_matcher({"safe_regex": {"regex": rf"(?:{regex})(?:\?.*)?"}})])
    if "path" in inner:
        exact_matcher = _path_header_matcher(
            {"safe_regex": {"regex": rf"{_literal_regex(inner['path'], ignores_case)}(?:\?.*)?"}}
        )
        return _JoinedPath(outer, _rewrite_fields(inner_rewrite), [exact_matcher])
    action = _prefix_replacement(_literal_regex(inner["prefix"], ignores_case), inner_rewrite) if inner_rewrite else {}
    if inner["prefix"] == "/":
        return _JoinedPath(outer, action)
    return _JoinedPath(outer, action, [_path_header_matcher({"prefix": inner["prefix"], "ignore_case": ignores_case})])


def _literal_regex(text: str, ignores_case: bool) -> str:
    return f"(?i:{re.escape(text)})" if ignores_case else re.escape(text)


def _matches_path(match: Document, path: str) -> bool:
    if "safe_regex" in match:
        return _string_matches(match, path)
    if "prefix" in match:
        return _fold_case(match, path).startswith(_fold_case(match, match["prefix"]))
    return _fold_case(match, path) == _fold_case(match, match["path"])


def _apply_rewrite(match: Document, rewrite: str, path: str) -> str:
    """Apply a route's rewrite to a path that it matches. The result is empty if the route has no rewrite."""
    if rewrite and "prefix" in match:
        return rewrite + path[len(match["prefix"]) :]
    return rewrite


def _fold_case(match: Document, text: str) -> str:
    return text.lower() if match.get("case_sensitive") is False else text


def _rewrite_fields(path: str) -> Document:
    return {"prefix_rewrite": path} if path else {}


def _prefix_replacement(pattern: str, path: str) -> Document:
    """Return a prefix rewrite for a regex route, where `prefix_rewrite` would replace the whole path."""
    return {"regex_rewrite": {"pattern": {"regex": f"^{pattern}"}, "substitution": path.replace("\\", "\\\\")}}


def _path_header_matcher(matcher: Document) -> Document:
    return {"name": ":path", "string_match": matcher}
