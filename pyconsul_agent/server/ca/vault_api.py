"""Requests to Vault's HTTP API, and the renewal of the token that they carry."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.tls import AgentTLS, TLSSettings, for_calls
from pyconsul_agent.errors import ConfigError, NetError, RPCError
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.server.seams import HTTPCall

ERROR_CHARS_MAX = 400


class VaultAPI:
    """Methods raise RPCError, which never holds the token."""

    def __init__(self, settings: CASettings, http: HTTPCall, env: Env) -> None:
        self._settings = settings
        self._http = http
        self._files = env.files
        self._blocking = env.blocking
        self._tls: AgentTLS | None = None

    async def read(self, path: str, *, absent: tuple[int, ...] = ()) -> tuple[int, str]:
        """Status and text of a GET; with a status of `absent` the text is empty."""
        return await self._ask("GET", path, b"", absent)

    async def write(self, path: str, **fields: object) -> Mapping[str, Any]:
        """The `data` of the answer to a POST."""
        _, text = await self._ask("POST", path, json.dumps(fields).encode(), ())
        return _data(path, text)

    async def pem(self, path: str, field: str, **fields: object) -> str:
        """One field of what `write` answers."""
        found = (await self.write(path, **fields)).get(field)
        if not isinstance(found, str) or not found:
            raise RPCError(f"Vault: the answer of {path} has no {field}")
        return f"{found.strip()}\n"

    async def refresh(self) -> None:
        """Read the files of TLS again, and extend the token's life if it can be."""
        self._tls = None
        path = "auth/token/lookup-self"
        if _data(path, (await self.read(path))[1]).get("renewable"):
            await self.write("auth/token/renew-self")

    async def _ask(self, method: str, path: str, body: bytes, absent: tuple[int, ...]) -> tuple[int, str]:
        given = self._settings
        headers = [("X-Vault-Token", given.token), ("X-Vault-Request", "true"), ("Content-Type", "application/json")]
        if given.namespace:
            headers.append(("X-Vault-Namespace", given.namespace))
        url = f"{given.address.rstrip('/')}/v1/{path}"
        try:
            if (tls := self._tls) is None:
                tls = await self._blocking(self._load_tls)
                self._tls = tls
            status, answer = await self._http(method, url, headers, body, tls=tls, verify=not given.tls_skip_verify)
        except (ConfigError, NetError) as error:
            raise RPCError(f"Vault: {error}") from None
        if status in absent:
            return status, ""
        if status not in (200, 204):
            reason = _errors(answer).replace(given.token, "<token>")[:ERROR_CHARS_MAX]
            raise RPCError(f"Vault: {method} {path}: status {status}: {reason}")
        return status, answer.decode("utf-8", "replace")

    def _load_tls(self) -> AgentTLS:
        given = self._settings
        files = TLSSettings(
            ca_file=given.ca_file, ca_path=given.ca_path, cert_file=given.cert_file, key_file=given.key_file
        )
        return for_calls(self._files, files, given.tls_server_name)


def _data(path: str, text: str) -> Mapping[str, Any]:
    try:
        return dict(json.loads(text or "{}").get("data") or {})
    except (ValueError, TypeError, AttributeError, RecursionError):
        raise RPCError(f"Vault: the answer of {path} is not the expected JSON") from None


def _errors(answer: bytes) -> str:
    """Only Vault's own form is quoted: the address may be that of another server."""
    try:
        return " ".join("; ".join(json.loads(answer)["errors"]).split())
    except (ValueError, TypeError, KeyError, RecursionError):
        return "not an answer of Vault"
