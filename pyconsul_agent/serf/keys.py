"""Key management over queries: every member changes or lists its gossip keys on request (gossip.md 11).

Pure: the keyring is a value from `swim.keyring`. The driver encrypts with it and maintains its file.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.swim.keyring import Keyring, KeyringError
from pyconsul_agent.wire.serf import KeyRequest, KeyResponse, decode_as, encode

INSTALL = "install-key"
USE = "use-key"
REMOVE = "remove-key"
LIST = "list-keys"
KEY_QUERY_PREFIX = "_serf_"

NO_KEYRING_ERROR = "No keyring to modify (encryption not enabled)"
EMPTY_KEYRING_ERROR = "Keyring is empty (encryption not enabled)"
MANAGED_KEYS_ERROR = "Enrollment manages the gossip keys: use `cluster rotate gossip`"

_KEYRING_OPERATIONS: Mapping[str, Callable[[Keyring, bytes], Keyring]] = {
    KEY_QUERY_PREFIX + INSTALL: Keyring.add,
    KEY_QUERY_PREFIX + USE: Keyring.use,
    KEY_QUERY_PREFIX + REMOVE: Keyring.remove,
}
KEY_QUERIES = frozenset({*_KEYRING_OPERATIONS, KEY_QUERY_PREFIX + LIST})


def key_to_base64(key: bytes) -> str:
    """Encode a key in base64, as operators see it."""
    return base64.b64encode(key).decode("ascii")


def execute_key_query(name: str, payload: bytes, keyring: Keyring | None) -> tuple[KeyResponse, Keyring | None]:
    """Execute the key query `name`, and return the response and the resulting keyring."""
    try:
        key = decode_as(KeyRequest, payload).key or b""
    except DecodeError as error:
        return KeyResponse(message=f"Failed to decode key request: {error.reason}"), keyring
    if name not in _KEYRING_OPERATIONS:
        if keyring is None:
            return KeyResponse(message=EMPTY_KEYRING_ERROR), None
        keys = tuple(key_to_base64(key) for key in keyring.keys)
        return KeyResponse(result=True, keys=keys, primary_key=keys[0]), keyring
    if keyring is None:
        return KeyResponse(message=NO_KEYRING_ERROR), None
    try:
        return KeyResponse(result=True), _KEYRING_OPERATIONS[name](keyring, key)
    except KeyringError as error:
        return KeyResponse(message=str(error)), keyring


def encode_truncated(response: KeyResponse, bytes_max: int) -> bytes:
    """Encode a response, truncating its key list until it fits and adding a notice if so."""
    data = encode(response)
    keys = response.keys or ()
    for count in range(len(keys) - 1, -1, -1):
        if len(data) <= bytes_max:
            break
        message = f"truncated key list response, showing first {count} of {len(keys)} keys"
        data = encode(KeyResponse(result=True, message=message, keys=keys[:count], primary_key=response.primary_key))
    return data


class KeyOutcome(MutableRecord):
    """The pool's responses to a key query, with node counts per key. `error` is "" if all nodes succeeded."""

    nodes: int
    answers: int = 0
    errors: int = 0
    messages: dict[str, str] = field(default_factory=dict)
    keys: dict[str, int] = field(default_factory=dict)
    primary_keys: dict[str, int] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether all nodes have responded."""
        return self.answers >= self.nodes

    @property
    def error(self) -> str | None:
        """The error of the whole operation."""
        if self.errors:
            return f"{self.errors}/{self.nodes} nodes reported failure"
        if self.answers != self.nodes:
            return f"{self.answers}/{self.nodes} nodes reported success"
        return None

    def count(self, node: str, payload: bytes) -> None:
        """Add one node's response."""
        self.answers += 1
        try:
            response = decode_as(KeyResponse, payload)
        except DecodeError as error:
            self.errors += 1
            self.messages[node] = f"Failed to decode key query response: {error.reason}"
            return
        if not response.result:
            self.errors += 1
        if response.message or not response.result:
            self.messages[node] = response.message
        for key in response.keys or ():
            self.keys[key] = self.keys.get(key, 0) + 1
        self.primary_keys[response.primary_key] = self.primary_keys.get(response.primary_key, 0) + 1
