"""`<data_dir>/acl-tokens.json`: the agent's own tokens that were set over HTTP (`acl.enable_token_persistence`).

The file uses Consul 1.10's field names, so that a previously installed agent can still read it. `recovery.token` is in
the same directory.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable

from pyconsul_agent.acl.own_tokens import TOKEN_KIND_BY_NAME, OwnTokens
from pyconsul_agent.env.base import Blocking, Files
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives import patterns

FILE_NAME = "acl-tokens.json"
RECOVERY_FILE_NAME = "recovery.token"
RECOVERY_TOKEN_PATTERN = patterns.pattern(r"[0-9a-f-]{36}")
FILE_BYTES_MAX = 64 * 1024
STORED_NAMES = {
    "replication": "replication",
    "recovery": "agent_master",
    "default": "default",
    "agent": "agent",
    "dns": "dns",
    "registration": "config_file_service_registration",
}
"""The name of each kind of token in the file."""


def load_tokens(files: Files, data_dir: str) -> dict[str, str]:
    """Load the persisted tokens, keyed by the names in `acl.own_tokens`. Raises ConfigError."""
    path = f"{data_dir}/{FILE_NAME}"
    if not data_dir or not files.exists(path):
        return {}
    try:
        body = json.loads(files.read(path, bytes_max=FILE_BYTES_MAX).strip() or b"{}")
        if not isinstance(body, dict) or not all(isinstance(secret, str) for secret in body.values()):
            raise ValueError("expected a JSON object with string values")
    except (OSError, ValueError, RecursionError) as error:
        # Fail now: without its tokens, the agent would report missing rights much later. The message contains no
        # secrets.
        reason = error.strerror if isinstance(error, OSError) else type(error).__name__
        raise ConfigError(f"{path} cannot be read: {reason}; remove it to use the configured tokens") from None
    return {TOKEN_KIND_BY_NAME[name]: secret for name, secret in body.items() if name in TOKEN_KIND_BY_NAME and secret}


def recovery_token(files: Files, data_dir: str, new_uuid: Callable[[], str]) -> str:
    """Return the secret in `recovery.token`, creating the file if it is missing or damaged. Raises OSError.

    The secret survives restarts so that it is available when the disk is full.
    """
    path = f"{data_dir}/{RECOVERY_FILE_NAME}"
    secret = files.read(path, bytes_max=FILE_BYTES_MAX).decode("ascii", "replace").strip() if files.exists(path) else ""
    if not RECOVERY_TOKEN_PATTERN.fullmatch(secret):
        secret = new_uuid()
        files.write_atomic(path, f"{secret}\n".encode(), mode=0o600)
    return secret


class TokenFile:
    """Sets the agent's tokens, and persists them if that is enabled and there is a data directory."""

    def __init__(
        self, own_tokens: OwnTokens, files: Files, blocking: Blocking, data_dir: str, *, persist: bool
    ) -> None:
        self._own_tokens = own_tokens
        self._files = files
        self._blocking = blocking
        self._path = f"{data_dir}/{FILE_NAME}" if data_dir and persist else ""
        self._write_lock = asyncio.Lock()

    async def set_secret(self, kind: str, secret: str) -> None:
        """Persist a new secret, and then start using it. On OSError, nothing is changed."""
        async with self._write_lock:
            if self._path:
                overrides = {**self._own_tokens.overrides, kind: secret}
                body = {STORED_NAMES[kind]: overrides[kind] for kind in STORED_NAMES if overrides.get(kind)}
                data = json.dumps(body).encode()
                await self._blocking(lambda: self._files.write_atomic(self._path, data, mode=0o600))
            self._own_tokens.set_secret(kind, secret)
