"""Finds the keys that an agent would refuse to write, without changing any."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.kv_calls import is_url_safe_key, replace_any_key, write_any_key
from pyconsul_agent.cli.http_api import API, call, decode_body
from pyconsul_agent.cli.rights import check_permissions
from pyconsul_agent.structs.key_names import key_name_problem
from pyconsul_agent.structs.kv import common_prefix

DEFAULT_VALUE_BYTES_MAX = 512 * 1024
IMPOSSIBLE_INDEX = 2**62
"""An index that no key has, so a check-and-set with it never writes."""
SMALL_VALUE_BYTES = 1024
"""The size up to which a value is assumed to fit if the agent's limits cannot be read."""

KeySizes = Sequence[tuple[str, int]]
"""Pairs of a key and a size in bytes."""
Write = tuple[str, bytes, int]
"""A key, its value and its flags."""
Refusals = Iterator[tuple[str, str]]
"""Pairs of a key and the reason why it would be refused."""


def misnamed_keys(api: API, writes: Sequence[Write]) -> Refusals:
    """Yield the keys whose names the agent refuses. That depends on its release and settings. Raises APIError."""
    for key, _, _ in writes:
        if key_name_problem(key.encode(errors="replace")) and (reason := _refusal(api, (key, b"", 0), 400)):
            yield key, reason


def oversized_writes(api: API, writes: Sequence[Write]) -> Refusals:
    """Yield the keys whose values, or whose transactions if no URL can name them, are too large. Raises APIError."""
    in_transactions = [write for write in writes if not is_url_safe_key(write[0])]
    if settings := _agent_settings(api):
        values = [(key, len(value)) for key, value, _ in writes]
        requests = [(write[0], len(call(write_any_key, *write, {}).body)) for write in in_transactions]
        yield from _beyond_limits(settings, values, requests)
        return
    for group in (in_transactions, [write for write in writes if is_url_safe_key(write[0])]):
        for write in sorted(group, key=lambda write: len(write[1]), reverse=True):
            if len(write[1]) <= SMALL_VALUE_BYTES or not (reason := _refusal(api, write, 413)):
                break  # the smaller values fit too
            yield write[0], reason


def oversized_keys(api: API, values: KeySizes) -> Refusals:
    """Yield the keys whose values exceed the agent's limit, or the default if that is hidden. Raises APIError."""
    return _beyond_limits(_agent_settings(api), values, ())


def forbidden_keys(api: API, writes: Sequence[Write]) -> Refusals:
    """Yield the keys that the token may not write. Raises APIError."""
    keys = list(dict.fromkeys(key for key, _, _ in writes))
    if not keys or check_permissions(api, [("key", common_prefix(keys), "write-prefix")])[0]:
        return
    for key, is_allowed in zip(keys, check_permissions(api, [("key", key, "write") for key in keys]), strict=True):
        if not is_allowed:
            yield key, "the token lacks key:write"


def _refusal(api: API, write: Write, status: int) -> str | None:
    """Try a write that cannot take effect, and return the agent's reason if it responds with this status."""
    key, value, flags = write
    reply = api.reply(call(replace_any_key, key, IMPOSSIBLE_INDEX, value, flags, {}))
    return reply.body.decode(errors="replace").strip() if reply.status == status else None


def _agent_settings(api: API) -> Mapping[str, Any]:
    """Return the agent's settings, or none if the token lacks agent:read."""
    reply = api.reply(call(LocalAgent.info))
    return (decode_body(reply.body).get("DebugConfig") or {}) if reply.status == 200 else {}


def _beyond_limits(settings: Mapping[str, Any], values: KeySizes, transactions: KeySizes) -> Refusals:
    max_bytes = settings.get("KVMaxValueSize") or DEFAULT_VALUE_BYTES_MAX
    caveat = "" if settings else " by default (reading the agent's setting needs agent:read)"
    for key, size in values:
        if size > max_bytes:
            yield key, f"its value is {size} bytes, but limits.kv_max_value_size is {max_bytes}{caveat}"
    max_bytes = max(max_bytes, settings.get("TxnMaxReqLen") or 0)
    for key, size in transactions:
        if size > max_bytes:
            yield key, f"its transaction is {size} bytes, but limits.txn_max_req_len is {max_bytes}"
