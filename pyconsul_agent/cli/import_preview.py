"""Where the agent would stop `kv import`, for its dry run. It only reads."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence

from pyconsul_agent.cli.http_api import API

QUESTIONS_MAX = 64
"""In one request for authorizations."""
BYTES_USUAL = 512 * 1024
"""The default of both limits."""


def transaction(key: str, flags: int, value: bytes) -> bytes:
    """The request that writes a key which no path reaches."""
    operation = {"Verb": "set", "Key": key, "Flags": flags, "Value": base64.b64encode(value).decode()}
    return json.dumps([{"KV": operation}]).encode()


def too_large(
    api: API, values: Sequence[tuple[str, int]], requests: Sequence[tuple[str, int]]
) -> Iterator[tuple[str, str]]:
    """The keys beyond a limit, with the reason. Given are the bytes of values, and of transactions. Raises APIError."""
    answer = api.get("/v1/agent/self")
    shown: Mapping[str, int] = answer.json().get("DebugConfig") or {} if answer.status == 200 else {}
    for name, member, what, sizes in (
        ("kv_max_value_size", "KVMaxValueSize", "value", values),
        ("txn_max_req_len", "TxnMaxReqLen", "transaction", requests),
    ):
        most = shown.get(member) or BYTES_USUAL
        doubt = "" if member in shown else " by default (reading the agent's own takes agent:read)"
        for key, size in sizes:
            if size > most:
                yield key, f"its {what} has {size} bytes, and limits.{name} is {most}{doubt}"


def forbidden(api: API, keys: Sequence[str]) -> Iterator[tuple[str, str]]:
    """The keys that the token may not write, with the reason. Raises APIError."""
    for start in range(0, len(keys), QUESTIONS_MAX):
        part = keys[start : start + QUESTIONS_MAX]
        questions = [{"Resource": "key", "Segment": key, "Access": "write"} for key in part]
        answer = api.request("POST", "/v1/internal/acl/authorize", body=json.dumps(questions).encode())
        if answer.status == 401:  # ACLs are off
            return
        for key, reply in zip(part, answer.expect_ok().json(), strict=True):
            if not reply["Allow"]:
                yield key, "the token lacks key:write"
