"""The dry run of `kv import`: finds the keys that the agent would refuse. It only reads."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Sequence

from pyconsul_agent.cli.http_api import API
from pyconsul_agent.version import of_release

QUESTIONS_MAX = 64
"""In one request for authorizations."""
VALUE_BYTES_USUAL = 512 * 1024

Sizes = Sequence[tuple[str, int]]
"""Keys with a number of bytes."""


def transaction(key: str, flags: int, value: bytes) -> bytes:
    """The request that writes a key which no path reaches."""
    operation = {"Verb": "set", "Key": key, "Flags": flags, "Value": base64.b64encode(value).decode()}
    return json.dumps([{"KV": operation}]).encode()


def too_large(api: API, values: Sizes, transactions: Sizes) -> Iterator[tuple[str, str]]:
    """The keys beyond a limit, with the reason. Raises APIError."""
    answer = api.get("/v1/agent/self")
    shown = (answer.json().get("DebugConfig") or {}) if answer.status == 200 else {}
    most = shown.get("KVMaxValueSize") or VALUE_BYTES_USUAL
    doubt = "" if shown else " by default (reading the agent's own takes agent:read)"
    for key, size in values:
        if size > most:
            yield key, f"its value has {size} bytes, and limits.kv_max_value_size is {most}{doubt}"
    if shown and _is_strict(shown.get("Version") or ""):
        most = max(most, shown.get("TxnMaxReqLen") or 0)
        for key, size in transactions:
            if size > most:
                yield key, f"its transaction has {size} bytes, and limits.txn_max_req_len is {most}"


def _is_strict(version: str) -> bool:
    """Whether an agent of this version leaves a transaction no room for the base64 of the largest value."""
    found = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    return found is not None and of_release((int(found[1]), int(found[2]), int(found[3]))).strict_txn_size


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
