"""Parses the Vault provider's `AuthMethod` setting, and builds the corresponding login request."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any
from urllib.parse import quote

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.unsupported import Unsupported

SECRET_DIRECTORIES = ("/var/run/secrets/", "/run/secrets/")
"""The directories in which Kubernetes and Docker mount credentials."""
KUBERNETES_TOKEN_PATH = "/var/run/secrets/kubernetes.io/serviceaccount/token"  # noqa: S105 -- a path
FILE_PARAMETERS = {
    "approle": {"role_id_file_path": "role_id", "secret_id_file_path": "secret_id"},
    "jwt": {"path": "jwt"},
    "kubernetes": {"token_path": "jwt"},
}
"""For each auth method type, maps the parameters that specify a file to the login fields that the files fill."""
REQUIRED_PARAMS = {
    "approle": ("role_id",),
    "jwt": ("role", "jwt"),
    "kubernetes": ("role",),
    "cert": (),
    "github": ("token",),
    "ldap": ("username",),
    "okta": ("username",),
    "radius": ("username",),
    "userpass": ("username",),
}
"""The required login fields for each supported auth method type. They can be set directly or read from a file."""
LOCKOUT_METHODS = ("approle", "ldap", "userpass")
"""The auth method types with user lockout.

By default, Vault locks a user out after five failed logins, and resets the count after 15 minutes.
"""
REFUSALS_MAX = 4
LOCKOUT_RESET_S = 16 * 60.0
REFUSED_PAUSE_S = 30.0


class AuthMethod(Record):
    """How to log in to Vault."""

    type: str
    mount_path: str
    params: Mapping[str, Any] = field(repr=False)

    @property
    def stored(self) -> dict[str, Any]:
        """The form in which the method is stored in the replicated configuration."""
        return {"Type": self.type, "MountPath": self.mount_path, "Params": dict(self.params)}

    @property
    def files(self) -> dict[str, str]:
        """The paths of the files to read, keyed by the login field that each one fills."""
        params = {"token_path": KUBERNETES_TOKEN_PATH} | {key: value for key, value in self.params.items() if value}
        return {
            name: str(params[parameter])
            for parameter, name in FILE_PARAMETERS.get(self.type, {}).items()
            if parameter in params and name not in params
        }

    def login(self, read: Callable[[str], str]) -> tuple[str, dict[str, Any]]:
        """Return the login request's path and body.

        Files are reread each time, because their tokens are short-lived.
        """
        body = {key: value for key, value in self.params.items() if key not in FILE_PARAMETERS.get(self.type, ())}
        body |= {name: text for name, path in self.files.items() if (text := read(path).strip())}
        user_path = f"/{quote(str(body['username']), safe='')}" if "username" in REQUIRED_PARAMS[self.type] else ""
        return f"auth/{self.mount_path}/login{user_path}", body


def auth_method(raw_method: object) -> AuthMethod | None:
    """Read the value of `AuthMethod`, from HCL or JSON; None if it is empty. Raises ValueError."""
    if not raw_method:
        return None
    fields = {
        str(key).replace("_", "").lower(): value for key, value in _unwrap_hcl_block(raw_method, "AuthMethod").items()
    }
    if unknown_keys := fields.keys() - {"type", "mountpath", "params"}:
        raise ValueError(f"AuthMethod has an unknown key {min(unknown_keys)}")
    kind = str(fields.get("type") or "")
    if kind not in REQUIRED_PARAMS:
        raise ValueError(Unsupported.VAULT_LOGIN.refusal(kind))
    mount = str(fields.get("mountpath") or kind).strip("/")
    if not re.fullmatch(r"\w[\w./-]*", mount, re.ASCII):
        raise ValueError("AuthMethod.MountPath is not a valid path")
    method = AuthMethod(kind, mount, _unwrap_hcl_block(fields.get("params") or {}, "Params of AuthMethod"))
    for name in REQUIRED_PARAMS[kind]:
        if not method.params.get(name) and name not in method.files:
            alternatives = [name, *(key for key, target in FILE_PARAMETERS.get(kind, {}).items() if target == name)]
            raise ValueError(f"the auth method {kind} needs the parameter {' or '.join(alternatives)}")
    return method


def check_files(method: AuthMethod, allowed_paths: Collection[str]) -> None:
    """Raise ValueError if the auth method reads a file that this server's own configuration does not permit.

    An API caller can also set Vault's address, and could otherwise send any file on the server to any host.
    """
    for path in method.files.values():
        if path not in allowed_paths and not posixpath.normpath(path).startswith(SECRET_DIRECTORIES):
            raise ValueError(
                f"the auth method may not read {path}: name it in connect.ca_config of every server, "
                f"or put it below {' or '.join(SECRET_DIRECTORIES)}"
            )


def _unwrap_hcl_block(value: object, name: str) -> Mapping[str, Any]:
    """Return a block's map, unwrapping the single-item list that HCL produces. Raises ValueError."""
    if isinstance(value, list | tuple) and len(value) == 1:
        value = value[0]
    if not isinstance(value, Mapping):
        raise ValueError(f"{name} must be a single block")
    return value


class LoginFailures:
    """Tracks one user's consecutive rejected logins, and how long the next attempt must wait because of them."""

    def __init__(self, kind: str) -> None:
        self._has_lockout = kind in LOCKOUT_METHODS
        self._count = 0
        self._last_at = float("-inf")
        self._last_credentials = b""
        self._accepted_credentials = b""
        """The credentials of the last login that succeeded, unless they have been refused since."""
        self.reason = ""

    def wait_s(self, body: bytes, now: float) -> float:
        """Return the seconds to wait before trying these credentials.

        Two attempts before the lockout are reserved for corrected credentials.
        """
        if body == self._accepted_credentials:
            return 0.0
        is_same = body == self._last_credentials
        if self._has_lockout and self._count >= (2 if is_same else REFUSALS_MAX):
            return self._last_at + LOCKOUT_RESET_S - now
        return self._last_at + REFUSED_PAUSE_S - now if is_same else 0.0

    def add(self, body: bytes, reason: str, now: float) -> None:
        """Record a rejected login."""
        self._count = self._count + 1 if now - self._last_at < LOCKOUT_RESET_S else 1
        self._last_at = now
        self._last_credentials = body
        self.reason = reason
        if body == self._accepted_credentials:
            self._accepted_credentials = b""

    def accept(self, body: bytes) -> None:
        """Record a successful login, which resets Vault's failure count."""
        self._count = 0
        self._last_credentials = b""
        self._accepted_credentials = body
