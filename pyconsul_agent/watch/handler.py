"""Parses watch handlers: programs or HTTP requests that run when the result changes. The caller runs them.

A program receives the JSON and a newline on standard input, and `CONSUL_INDEX` in its environment. A command given as a
string instead of a list is run by the shell. An HTTP handler receives the same JSON as the body, and the index in a
header.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.watch.plan import InvalidWatchError, WatchUpdate
from pyconsul_agent.watch.shell import shell_arguments
from pyconsul_agent.wire.go.gotypes import parse_duration

HANDLER_KEYS = ("handler", "args", "handler_type", "http_handler_config")
"""The keys in a watch definition that configure its handler. They are passed to `plan.parse` as `exempt`."""
INDEX_VARIABLE = "CONSUL_INDEX"
INDEX_HEADER = "X-Consul-Index"
HTTP_TIMEOUT_S = 10.0
OUTPUT_BYTES_MAX = 4096
"""The maximum amount of a handler's output that an agent logs."""


class Script(Record):
    """A program with its arguments."""

    arguments: tuple[str, ...]


class HTTP(Record):
    """An HTTP endpoint to call, with the settings for the request."""

    url: str
    method: str = "POST"
    headers: tuple[tuple[str, str], ...] = ()
    timeout_s: float = HTTP_TIMEOUT_S
    skip_verify: bool = False


def environment(environ: Mapping[str, str], index: int) -> dict[str, str]:
    """Return the environment for a handler program."""
    return {**environ, INDEX_VARIABLE: str(index)}


def headers(handler: HTTP, update: WatchUpdate) -> list[tuple[str, str]]:
    """Return the headers to send to an HTTP handler."""
    return [("Content-Type", "application/json"), (INDEX_HEADER, str(update.index)), *handler.headers]


def parse(definition: Mapping[str, Any], environ: Mapping[str, str]) -> Script | HTTP:
    """Parse the handler of a watch definition. Raises InvalidWatchError with Consul's error message."""
    fields = {str(key).lower(): value for key, value in definition.items()}
    kind = fields.get("handler_type", "script")
    text = fields.get("handler", "")
    arguments = fields.get("args", [])
    if kind == "http":
        if "http_handler_config" not in fields:
            raise InvalidWatchError("Handler type 'http' requires 'http_handler_config' to be set")
        return _http(fields["http_handler_config"])
    if kind not in ("script", ""):
        raise InvalidWatchError(f"Handler type '{kind}' not recognized")
    if text and arguments:
        raise InvalidWatchError("Only one watch handler allowed")
    if isinstance(arguments, str):
        text, arguments = arguments, []
    if not isinstance(text, str):
        raise InvalidWatchError("Watch handler must be a string")
    if not isinstance(arguments, list) or not all(isinstance(word, str) for word in arguments):
        raise InvalidWatchError("Watch args must be a list of strings")
    if arguments:
        return Script(tuple(arguments))
    if not text:
        raise InvalidWatchError("Must define a watch handler")
    return Script(shell_arguments(text, environ))


def _http(config: Any) -> HTTP:
    if isinstance(config, list) and len(config) == 1:  # HCL wraps a block in a list
        config = config[0]
    if not isinstance(config, Mapping):
        raise InvalidWatchError("Failed to parse 'http_handler_config': expected a map")
    fields = {str(key).lower(): value for key, value in config.items()}
    path = fields.get("path", "")
    timeout = fields.get("timeout", "")
    if not isinstance(path, str) or not path:
        raise InvalidWatchError("Failed to parse 'http_handler_config': Requires 'path' to be set")
    try:
        timeout_s = parse_duration(str(timeout)) / 1e9 if timeout else HTTP_TIMEOUT_S
    except ValueError as error:
        raise InvalidWatchError(f"Failed to parse 'http_handler_config': Failed to parse timeout: {error}") from None
    return HTTP(
        url=path,
        method=str(fields.get("method") or "POST"),
        headers=tuple(_parse_headers(fields.get("header") or {})),
        timeout_s=timeout_s,
        skip_verify=fields.get("tls_skip_verify") is True,
    )


def _parse_headers(value: Any) -> Sequence[tuple[str, str]]:
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if not isinstance(value, Mapping):
        raise InvalidWatchError("Failed to parse 'http_handler_config': header: expected a map")
    pairs = []
    for name, values in value.items():
        texts = values if isinstance(values, list) else [values]
        for text in texts:
            if not isinstance(text, str):
                raise InvalidWatchError(
                    f"Failed to parse 'http_handler_config': header {name}: expected a list of strings"
                )
            pairs.append((str(name), text))
    return pairs
