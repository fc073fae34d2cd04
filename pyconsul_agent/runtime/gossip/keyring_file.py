"""Stores a pool's gossip keys in a file (mode 0600), as a JSON list of base64 strings with the primary key first.

An existing file takes precedence over the configured key. Otherwise, a node whose configuration still has the original
key would fall back to that key when it restarts after a rotation.
"""

from __future__ import annotations

import base64
import binascii
import json

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.swim.keyring import Keyring, KeyringError

FILE_BYTES_MAX = 64 * 1024
"""The maximum file size, which is more than 256 keys of 32 bytes need."""
FILE_MODE = 0o600


class KeyringFile:
    """A keyring file: `local.keyring` or `remote.keyring` in `<data_dir>/serf`.

    If `path` is empty, the keys are kept only in memory.
    """

    def __init__(self, files: Files, path: str, log: Log) -> None:
        self._files = files
        self._path = path
        self._log = log

    def load(self, configured_keyring: Keyring | None) -> Keyring | None:
        """Return the initial keys, writing the configured ones if there is no file. Raises ConfigError or OSError."""
        if not self._path:
            return configured_keyring
        if self._files.exists(self._path):
            stored_keyring = self._read()
            if configured_keyring is not None and (
                stored_keyring is None or configured_keyring.primary not in stored_keyring.keys
            ):
                self._log.warn("keyring doesn't include key provided with -encrypt, using keyring", keyring=self._path)
            return stored_keyring
        if configured_keyring is not None:
            self._files.make_dirs(self._path.rpartition("/")[0])
            self._files.write_atomic(
                self._path, json.dumps(_keys_as_base64(configured_keyring)).encode(), mode=FILE_MODE
            )
        return configured_keyring

    def save(self, keyring: Keyring) -> None:
        """Save the keyring after a key operation.

        The write is rare and small, so it is made durable before the operator gets a response. A failure is only
        logged, because the pool has already changed its keys.
        """
        if not self._path:
            return
        try:
            self._files.write_atomic(
                self._path, json.dumps(_keys_as_base64(keyring), indent=2).encode(), mode=FILE_MODE
            )
        except OSError as error:
            self._log.error("Failed to write keyring file", path=self._path, error=str(error))

    def _read(self) -> Keyring | None:
        if self._files.size(self._path) > FILE_BYTES_MAX:
            raise ConfigError(f"keyring file {self._path} is too large")
        try:
            texts = json.loads(self._files.read(self._path))
            if not isinstance(texts, list):
                raise ValueError("not a list")
            keys = tuple(base64.b64decode(text, validate=True) for text in texts)
            return Keyring(keys) if keys else None
        except json.JSONDecodeError as error:
            raise ConfigError(f"failed to load keyring file {self._path}: not a JSON list of keys: {error}") from None
        except (ValueError, TypeError, RecursionError, binascii.Error, KeyringError) as error:
            raise ConfigError(f"failed to load keyring file {self._path}: {error}") from None


def _keys_as_base64(keyring: Keyring) -> list[str]:
    return [base64.b64encode(key).decode("ascii") for key in keyring.keys]
