"""A client for Vault's HTTP API, including login and token renewal."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConfigError, NetError, RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.server.ca.settings import CASettings
from pyconsul_agent.server.ca.vault_login import LoginFailures, auth_method
from pyconsul_agent.server.protocols import HTTPCall
from pyconsul_agent.tls.contexts import AgentTLS, TLSSettings, bounded_reader, load_outgoing_tls
from pyconsul_agent.tls.pem import read_pem

ERROR_CHARS_MAX = 400
FORBIDDEN = 403
REJECTED_STATUSES = (400, 401, FORBIDDEN)
"""The HTTP statuses that Vault returns for a login with invalid credentials."""
LOGIN_PAUSE_S = 5.0
"""The minimum time between logins. If a newer token is rejected, its policies are at fault and a login cannot help."""
RENEWAL_MIN_S, RENEWAL_MAX_S = 1.0, 60.0
FAILED_PAUSE_MIN_S, FAILED_PAUSE_MAX_S = 1.0, 15.0
"""The bounds of the backoff after a login that failed for a reason other than its credentials."""
USERS_KEPT_MAX = 16

RefusalsByUser = BoundedCache[tuple[str, ...], LoginFailures]
"""Rejected logins, keyed by Vault's address, the namespace, the login path and the role ID."""


class VaultAPI:
    """A client for Vault's HTTP API. Methods raise RPCError, whose text never contains the token."""

    def __init__(self, settings: CASettings, http_call: HTTPCall, env: Env, refused_logins: RefusalsByUser) -> None:
        """Create the client. All configurations share `refused_logins`, because Vault counts failures per user."""
        self.settings = settings
        self._http_call = http_call
        self._env = env
        self._tls: AgentTLS | None = None
        self._auth_method = auth_method(settings.auth_method)
        self._token = settings.token
        self._logged_in_at = float("-inf")
        self._login_lock = asyncio.Lock()
        self._refused_logins = refused_logins
        self._failures = 0
        self._failure = ""
        self._retry_at = float("-inf")

    async def read(self, path: str, *, absent: tuple[int, ...] = ()) -> tuple[int, str]:
        """Send a GET, and return its status and text. The text is empty if the status is in `absent`."""
        return await self._send_request("GET", path, b"", absent)

    async def data(self, path: str) -> Mapping[str, Any]:
        """Send a GET, and return the response's `data`."""
        return _response_section("data", path, (await self.read(path))[1])

    async def write(self, path: str, *, absent: tuple[int, ...] = (), **fields: object) -> Mapping[str, Any]:
        """Send a POST, and return the response's `data`, which is empty if the status is in `absent`."""
        _, text = await self._send_request("POST", path, json.dumps(fields).encode(), absent)
        return _response_section("data", path, text)

    async def delete(self, path: str) -> None:
        """Send a DELETE."""
        await self._send_request("DELETE", path, b"", ())

    async def pem(self, path: str, field: str, **fields: object) -> str:
        """Send a POST, and return one PEM field of the response's `data`."""
        pem = (await self.write(path, absent=(), **fields)).get(field)
        if not isinstance(pem, str) or not pem:
            raise RPCError(f"Vault: the response from {path} has no {field}")
        return f"{pem.strip()}\n"

    async def refresh(self) -> float:
        """Reload the TLS files, and renew or replace the token. Return the seconds until the next refresh is due."""
        self._tls = None
        token = await self.data("auth/token/lookup-self")
        left_s = _duration_field(token, "ttl")
        lease_s = _duration_field(token, "creation_ttl")
        if token.get("renewable"):
            path = "auth/token/renew-self"
            left_s = _duration_field(
                _response_section("auth", path, (await self._send_request("POST", path, b"{}", ()))[1]),
                "lease_duration",
            )
        if self._auth_method is not None and left_s < lease_s / 2:  # the token is close to its maximum TTL
            await self._log_in(stale_token=self._token)
            left_s = lease_s
        return min(max(left_s / 3, RENEWAL_MIN_S), RENEWAL_MAX_S) if left_s else RENEWAL_MAX_S

    async def _send_request(
        self, method: str, path: str, body: bytes, absent_statuses: tuple[int, ...]
    ) -> tuple[int, str]:
        if not self._token:
            await self._log_in(stale_token="")
        token = self._token
        status, response_body = await self._send(method, path, body, token)
        if status == FORBIDDEN and status not in absent_statuses and self._auth_method is not None:
            if self._env.clock.monotonic() - self._logged_in_at >= LOGIN_PAUSE_S:
                await self._log_in(stale_token=token)
            if self._token != token:
                status, response_body = await self._send(method, path, body, self._token)
        if status in absent_statuses:
            return status, ""
        return status, self._response_text(f"{method} {path}", status, response_body)

    async def _log_in(self, *, stale_token: str) -> None:
        """Log in to replace the token `stale_token`. Concurrent requests share one login."""
        method = self._auth_method
        assert method is not None
        async with self._login_lock:
            if self._token != stale_token:
                return
            read = bounded_reader(self._env.files)
            try:
                path, body = await self._env.blocking(lambda: method.login(lambda file: read_pem(file, read)))
            except ValueError as error:
                raise RPCError(f"Vault: {method.type} login failed: {error}") from None
            token = await self._send_login(method.type, path, body)
            self._token = token
            self._logged_in_at = self._env.clock.monotonic()

    async def _send_login(self, kind: str, path: str, fields: Mapping[str, Any]) -> str:
        """Log in and return the token. Raises RPCError without trying if a login just failed or might lock the role."""
        body = json.dumps(fields, sort_keys=True).encode()
        now = self._env.clock.monotonic
        user_key = (self.settings.address.rstrip("/"), self.settings.namespace, path, str(fields.get("role_id", "")))
        refusals = self._refused_logins.get_and_touch(user_key) or self._refused_logins.put(
            user_key, LoginFailures(kind)
        )
        if (wait_s := refusals.wait_s(body, now())) > 0:
            raise RPCError(f"not retrying this login for another {math.ceil(wait_s)} s; last error: {refusals.reason}")
        if now() < self._retry_at:
            raise RPCError(self._failure)
        status = 0
        try:
            status, response_body = await self._send("POST", path, body, "")
            token = _response_section("auth", path, self._response_text(f"POST {path}", status, response_body)).get(
                "client_token"
            )
            if not isinstance(token, str) or not token:
                raise RPCError(f"Vault: the response from {path} has no token")
        except RPCError as error:
            if status in REJECTED_STATUSES:
                refusals.add(body, str(error), now())
            else:
                self._retry_at = now() + backoff_s(self._failures, FAILED_PAUSE_MIN_S, FAILED_PAUSE_MAX_S)
                self._failures = self._failures + 1
                self._failure = str(error)
            raise
        refusals.accept(body)
        self._failures = 0
        return token

    async def _send(self, method: str, path: str, body: bytes, token: str) -> tuple[int, bytes]:
        settings = self.settings
        headers = [("X-Vault-Request", "true"), ("Content-Type", "application/json")]
        headers += [pair for pair in (("X-Vault-Token", token), ("X-Vault-Namespace", settings.namespace)) if pair[1]]
        url = f"{settings.address.rstrip('/')}/v1/{path}"
        try:
            if (tls := self._tls) is None:
                tls = await self._env.blocking(self._load_tls)
                self._tls = tls
            return await self._http_call(method, url, headers, body, tls=tls, verify=not settings.tls_skip_verify)
        except (ConfigError, NetError) as error:
            raise RPCError(f"Vault: {error}") from None

    def _response_text(self, request: str, status: int, response_body: bytes) -> str:
        if status not in (200, 204):
            reason = _error_text(response_body).replace(self._token or "<token>", "<token>")[:ERROR_CHARS_MAX]
            raise RPCError(f"Vault: {request}: status {status}: {reason}")
        return response_body.decode("utf-8", "replace")

    def _load_tls(self) -> AgentTLS:
        settings = self.settings
        files = TLSSettings(
            ca_file=settings.ca_file, ca_path=settings.ca_path, cert_file=settings.cert_file, key_file=settings.key_file
        )
        return load_outgoing_tls(self._env.files, files, settings.tls_server_name)


def _response_section(name: str, path: str, text: str) -> Mapping[str, Any]:
    try:
        return dict(json.loads(text or "{}").get(name) or {})
    except ValueError, TypeError, AttributeError, RecursionError:
        raise RPCError(f"Vault: the response from {path} is not the expected JSON") from None


def _duration_field(part: Mapping[str, Any], name: str) -> float:
    """Return a duration field in seconds. 0 means that the token never expires."""
    value = part.get(name)
    return value if isinstance(value, int | float) and value > 0 else 0


def _error_text(response_body: bytes) -> str:
    """Extract the error text. Only Vault's own format is quoted, because the address may belong to another server."""
    try:
        return " ".join("; ".join(json.loads(response_body)["errors"]).split())
    except ValueError, TypeError, KeyError, RecursionError:
        return "not a response from Vault"
