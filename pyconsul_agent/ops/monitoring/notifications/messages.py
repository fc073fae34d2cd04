"""Renders a notification in a receiver's format. This module does no I/O.

Names and check output are untrusted, because any client that can register a service controls them. They appear only in
the body, as plain text, and anything that a chat application would turn into a mention, a link or markup is
neutralized. The only link is ours, and names are encoded in it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence

from pyconsul_agent.ops.monitoring.notifications.links import page_url
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.diagnosis import CRITICAL
from pyconsul_agent.structs.notifications import FIRING, RESOLVED, Incident

TEXT_BYTES_MAX = {"slack": 1800, "ntfy": 2800}
"""The maximum size of a message's text and links, without the line that names the incident.

Discord's Slack-compatible endpoint allows 2,000 characters, and ntfy turns a body over 4,096 bytes into an attachment.
"""
COMBINED_DETAIL_CHARACTERS = 120
JSON_CONTENT_TYPE_HEADER = ("Content-Type", "application/json")
ZERO_WIDTH_SPACE = "\u200b"
_MARKUP_TRIGGERS = patterns.pattern(r"[@#\]]|:(?=//)|\.(?=[^\W\d_])")
"""Matches the characters that start a mention, a channel, a Markdown link, a URL or a top-level domain."""


class Message(Record):
    """The headers and body of one POST."""

    headers: tuple[tuple[str, str], ...]
    body: bytes


def render(
    message_format: str, status: str, incident: Incident, *, datacenter: str, sender: str, ui_url: str = ""
) -> Message:
    """Return the message about an incident. `status` is `FIRING`, `RESOLVED` or `TEST`."""
    problem = incident.problem
    word, summary, details = _message_parts(status, incident)
    message_id = _message_id(status, incident)
    link = page_url(ui_url, datacenter, problem)
    if message_format == "json":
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
            "Details": details,
            "Since": incident.since,
            "ResolvedAt": incident.resolved_at if status == RESOLVED else "",
            "Datacenter": datacenter,
            "Sender": sender,
            "URL": link,
        }
        return Message((("Idempotency-Key", message_id), JSON_CONTENT_TYPE_HEADER), json.dumps(document).encode())
    text = _escape_lines(message_format, [f"{word.upper()} in {datacenter}: {summary}", *details])
    footer = f"\nSince {incident.since}, incident {incident.id}"
    text = _truncate(text, TEXT_BYTES_MAX[message_format] - len(link)) + footer
    return _text_message(message_format, word, message_id, [(text, link)])


def render_waiting(
    message_format: str, incidents: Sequence[Incident], *, datacenter: str, sender: str, ui_url: str = ""
) -> tuple[Message, int]:
    """Return the next message for these incidents, and how many of them it covers. Only texts are combined."""
    first_incident = incidents[0]
    parts: list[tuple[str, str]] = []
    size = 0
    if message_format != "json":
        for incident in incidents:
            word, summary, details = _message_parts(incident.waiting_status, incident)
            lines = [f"{word.upper()} in {datacenter}: {summary}"]
            if incident.waiting_status == FIRING:
                lines += [f"  {detail[:COMBINED_DETAIL_CHARACTERS]}" for detail in incident.problem.details[:1]]
                lines += [f"  {details[-1]}"] if incident.problem.action else []
            part = _escape_lines(message_format, lines)
            link = page_url(ui_url, datacenter, incident.problem)
            size += len(_with_link(part, link).encode()) + 1
            if size > TEXT_BYTES_MAX[message_format]:
                break
            parts.append((part, link))
    if len(parts) < 2:
        status = first_incident.waiting_status
        return render(message_format, status, first_incident, datacenter=datacenter, sender=sender, ui_url=ui_url), 1
    ids = " ".join(_message_id(incident.waiting_status, incident) for incident in incidents[: len(parts)])
    message_id = hashlib.sha256(ids.encode()).hexdigest()[:32]
    return _text_message(
        message_format, _message_parts(first_incident.waiting_status, first_incident)[0], message_id, parts
    ), len(parts)


def _message_parts(status: str, incident: Incident) -> tuple[str, str, list[str]]:
    """Return the word for a message's status or severity, its summary, and its details."""
    problem = incident.problem
    if status == RESOLVED:
        return status, incident.resolution, [f"It was: {problem.summary}"]
    word = problem.severity if status == FIRING else status
    return word, problem.summary, [*problem.details, *filter(None, [problem.action])]


def _message_id(status: str, incident: Incident) -> str:
    if status != FIRING:
        return f"{incident.id}-{status}"
    return f"{incident.id}-{incident.problem.severity}{f'-{incident.updates}' if incident.updates else ''}"


def _text_message(message_format: str, word: str, message_id: str, parts: Sequence[tuple[str, str]]) -> Message:
    """Return the message for the texts of some incidents, each with its link or an empty string."""
    key = ("Idempotency-Key", message_id)
    text = "\n".join(_with_link(part, link) for part, link in parts)
    if message_format == "slack":
        slack_payload = {
            "text": text,
            "blocks": _slack_blocks(parts),
            "mrkdwn": False,
            "unfurl_links": False,
            "unfurl_media": False,
        }
        return Message((key, JSON_CONTENT_TYPE_HEADER), json.dumps(slack_payload).encode())
    priority = "high" if word == CRITICAL else "default"
    headers = (key, ("Content-Type", "text/plain; charset=utf-8"), ("Title", f"Consul: {word}"), ("Priority", priority))
    return Message(headers, text.encode())


def _with_link(text: str, link: str) -> str:
    return f"{text}\n{link}" if link else text


def _slack_blocks(parts: Sequence[tuple[str, str]]) -> list[dict[str, object]]:
    """Return the texts as plain text. Slack makes no link of that, so the links follow in a block of their own."""
    texts: list[object] = [{"type": "plain_text", "text": "\n".join(text for text, _ in parts), "emoji": False}]
    if links := "\n".join(f"<{link}>" for _, link in parts if link):
        texts.append({"type": "mrkdwn", "text": links, "verbatim": True})
    return [{"type": "section", "text": text} for text in texts]


def _escape_lines(message_format: str, lines: Sequence[str]) -> str:
    text = "\n".join(map(_neutralize_markup, lines))
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;") if message_format == "slack" else text


def _neutralize_markup(line: str) -> str:
    printable = "".join(character if character.isprintable() else " " for character in line)
    return _MARKUP_TRIGGERS.sub(rf"\g<0>{ZERO_WIDTH_SPACE}", printable)


def _truncate(text: str, bytes_max: int) -> str:
    data = text.encode()
    return text if len(data) <= bytes_max else data[:bytes_max].decode("utf-8", "ignore") + "..."
