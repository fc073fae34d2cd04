"""Renders a notification in a receiver's format. This module does no I/O.

Names and check output are untrusted, because any client that can register a service controls them. They appear only in
the body, as plain text, and anything that a chat application would turn into a mention, a link or markup is
neutralized.
"""

from __future__ import annotations

import json

from pyconsul_agent import patterns
from pyconsul_agent.record import Record
from pyconsul_agent.structs.diagnosis import CRITICAL
from pyconsul_agent.structs.notifications import FIRING, RESOLVED, Incident

TEXT_BYTES_MAX = 2800
"""The maximum size of a message's text.

Slack allows 3,000 characters per section, and ntfy turns a body over 4,096 bytes into an attachment.
"""
ZERO_WIDTH_SPACE = "\u200b"
_TRIGGERS = patterns.pattern(r"[@#\]]|:(?=//)|\.(?=[^\W\d_])")
"""Matches the characters that start a mention, a channel, a Markdown link, a URL or a top-level domain."""


class Message(Record):
    """The headers and body of one POST."""

    headers: tuple[tuple[str, str], ...]
    body: bytes


def render(form: str, status: str, incident: Incident, *, datacenter: str, sender: str) -> Message:
    """Return the message about an incident. `status` is `FIRING`, `RESOLVED` or `TEST`."""
    problem = incident.problem
    word = problem.severity if status == FIRING else status
    message_id = f"{incident.id}-{word}"
    summary = incident.resolution if status == RESOLVED else problem.summary
    details = (f"It was: {problem.summary}",) if status == RESOLVED else problem.details
    headers = [("User-Agent", "pyconsul"), ("Idempotency-Key", message_id)]
    if form == "json":
        document = {
            "ID": message_id,
            "Incident": incident.id,
            "Status": status,
            "Severity": problem.severity,
            "Kind": problem.kind,
            "Name": problem.name,
            "Node": problem.node,
            "Services": list(problem.services),
            "Summary": summary,
            "Details": list(details),
            "Since": incident.since,
            "ResolvedAt": incident.resolved_at if status == RESOLVED else "",
            "Datacenter": datacenter,
            "Sender": sender,
        }
        return Message((*headers, ("Content-Type", "application/json")), json.dumps(document).encode())

    lines = [f"{word.upper()} in {datacenter}: {summary}", *details]
    footer = f"\nSince {incident.since}, incident {incident.id}"
    text = "\n".join(map(_inert, lines))
    if form == "slack":
        text = _cut(text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")) + footer
        section = {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": False}}
        slack = {"text": text, "blocks": [section], "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}
        return Message((*headers, ("Content-Type", "application/json")), json.dumps(slack).encode())
    priority = "high" if word == CRITICAL else "default"
    headers += [("Content-Type", "text/plain; charset=utf-8"), ("Title", f"Consul: {word}"), ("Priority", priority)]
    return Message(tuple(headers), (_cut(text) + footer).encode())


def _inert(line: str) -> str:
    printable = "".join(character if character.isprintable() else " " for character in line)
    return _TRIGGERS.sub(rf"\g<0>{ZERO_WIDTH_SPACE}", printable)


def _cut(text: str) -> str:
    data = text.encode()
    return text if len(data) <= TEXT_BYTES_MAX else data[:TEXT_BYTES_MAX].decode("utf-8", "ignore") + "..."
