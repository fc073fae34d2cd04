"""Builds the address of a problem's page in the web interface. This module does no I/O."""

from __future__ import annotations

from urllib.parse import quote, urlsplit

from pyconsul_agent.structs.notifications import CLUSTER, FINDING, NODE, SERVICE, TEST, Problem

NAME_CHARACTERS_MAX = 256
"""The longest encoded name in a link, so that the link leaves room for the message."""


def interface_url(external_url: str, content_path: str) -> str:
    """Return the interface's address with a final slash, or "" if there is none. The path may be left out."""
    if not external_url:
        return ""
    path = "" if urlsplit(external_url).path.strip("/") else quote(content_path.strip("/"))
    return f"{external_url.rstrip('/')}/{path}".rstrip("/") + "/"


def page_url(ui_url: str, datacenter: str, problem: Problem) -> str:
    """Return the link to a problem's page, or "" without `ui_url`. The overview shows whatever has no page."""
    if not ui_url:
        return ""
    parts = _page_of(problem)
    if not all(map(_fits_a_path, parts)):
        parts = ("overview",)
    return ui_url + "/".join(map(_encode, (datacenter, *parts)))


def _page_of(problem: Problem) -> tuple[str, ...]:
    if problem.kind == SERVICE:
        return "services", problem.name, "instances"
    if problem.kind == NODE:
        return "nodes", problem.name, "health-checks"
    if problem.kind == FINDING and problem.node:
        return "nodes", problem.node, "health-checks"
    return ("overview",) if problem.kind in (FINDING, CLUSTER, TEST) else ("config", problem.kind, problem.name)


def _fits_a_path(name: str) -> bool:
    """Return whether a name stays one part of a path. Browsers and the agent resolve `..` even if it is encoded."""
    has_special_part = any(part in ("", ".", "..") for part in name.split("/"))
    return name.isprintable() and not has_special_part and len(_encode(name)) <= NAME_CHARACTERS_MAX


def _encode(name: str) -> str:
    """Encode a name, including the characters that are valid in a URL and that chat programs take for markup."""
    return quote(name, safe="").replace("_", "%5F").replace("~", "%7E")
