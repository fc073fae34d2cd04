"""The gossip encryption keyring: the installed keys, and the primary key that is used to encrypt.

This module only stores the keys. The driver performs the encryption, and the agent manages the keyring file.
"""

from __future__ import annotations

from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import Record

KEY_LENGTHS = frozenset({16, 24, 32})
KEYS_MAX = 256
"""The maximum number of keys. It is limited because every key is tried on each packet that fails to decrypt."""


class KeyringError(ConsulError):
    """A key operation was refused. The message is sent to the operator who requested it for the cluster."""


def check_key(key: bytes) -> None:
    """Raise KeyringError unless the key has a valid AES length."""
    if len(key) not in KEY_LENGTHS:
        raise KeyringError("key size must be 16, 24 or 32 bytes")


class Keyring(Record):
    """The gossip keys, primary first. Operations return a new keyring. To decrypt, try each key in order."""

    keys: tuple[bytes, ...]

    def __post_init__(self) -> None:
        if not self.keys:
            raise KeyringError("Empty primary key not allowed")
        for key in self.keys:
            check_key(key)

    @property
    def primary(self) -> bytes:
        """The primary key, which is used to encrypt messages."""
        return self.keys[0]

    def add(self, key: bytes) -> Keyring:
        """Return a keyring with `key` appended, or this keyring if it already has the key."""
        check_key(key)
        if key in self.keys:
            return self
        if len(self.keys) >= KEYS_MAX:
            raise KeyringError(f"a keyring can contain at most {KEYS_MAX} keys")
        return Keyring((*self.keys, key))

    def use(self, key: bytes) -> Keyring:
        """Return a keyring with the installed `key` as primary. The other keys keep their order."""
        if key not in self.keys:
            raise KeyringError("Requested key is not in the keyring")
        return Keyring((key, *(other for other in self.keys if other != key)))

    def remove(self, key: bytes) -> Keyring:
        """Return a keyring without `key`. An unknown key is ignored, and removing the primary key is refused."""
        if key == self.primary:
            raise KeyringError("Removing the primary key is not allowed")
        return Keyring(tuple(other for other in self.keys if other != key))
