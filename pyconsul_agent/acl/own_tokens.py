"""The secrets that an agent itself uses (`acl.tokens`). They may change while it runs.

| name | used for |
|---|---|
| default | HTTP requests and registrations that have no token, and DNS |
| agent | the node's own registration and reads; falls back to default |
| recovery | full access to this agent and read access to nodes; valid only locally (`agent_master` before 1.11) |
| replication | replication from the primary to a secondary datacenter |
| dns | DNS; falls back to default |
| registration | container services, and file definitions that have no token; falls back to default |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hmac import compare_digest

TOKEN_KIND_BY_NAME: Mapping[str, str] = {
    "default": "default",
    "acl_token": "default",
    "agent": "agent",
    "acl_agent_token": "agent",
    "agent_master": "recovery",
    "agent_recovery": "recovery",
    "acl_agent_master_token": "recovery",
    "replication": "replication",
    "acl_replication_token": "replication",
    "dns": "dns",
    "config_file_service_registration": "registration",
}
"""Maps each name accepted by `/v1/agent/token/`, including legacy names, to its token kind."""

KINDS = tuple(dict.fromkeys(TOKEN_KIND_BY_NAME.values()))


class OwnTokens:
    """The agent's own secrets: the configured ones, overridden by those set at runtime."""

    def __init__(
        self, configured_secrets: Mapping[str, str] | None = None, runtime_secrets: Mapping[str, str] | None = None
    ) -> None:
        """Store the configured and runtime secrets, both keyed by the names in the module's table."""
        self._configured_secrets = dict(configured_secrets or {})
        self._runtime_secrets = dict(runtime_secrets or {})
        self._fallback_secrets: dict[str, str] = {}
        self._generated_recovery_token = ""
        self._recovery_secrets = self._encode_recovery_secrets()
        """The encoded recovery secrets, against which every request's secret is compared."""
        self._watchers: list[Callable[[], None]] = []
        self.default = self._secret("default")
        """The secret for requests that have no token. It is a plain attribute because every such request reads it."""

    def __repr__(self) -> str:
        return f"OwnTokens({', '.join(kind for kind in KINDS if self._secret(kind))})"  # never the secrets

    def _secret(self, kind: str) -> str:
        return self._runtime_secrets.get(
            kind, self._configured_secrets.get(kind) or self._fallback_secrets.get(kind, "")
        )

    @property
    def agent(self) -> str:
        """The secret for requests that the agent makes on its own behalf."""
        return self._secret("agent") or self.default

    @property
    def recovery(self) -> str:
        """The recovery secret, which only this agent knows, or empty if there is none."""
        return self._secret("recovery")

    def is_recovery_secret(self, secret: str) -> bool:
        """Return whether a secret is one of this agent's two recovery secrets."""
        secret_bytes = secret.encode("utf-8", "surrogateescape")
        for recovery_secret in self._recovery_secrets:  # noqa: SIM110  # `any` with a generator takes twice as long
            if compare_digest(secret_bytes, recovery_secret):
                return True
        return False

    def add_recovery_secret(self, secret: str) -> None:
        """Accept the secret from `recovery.token` in addition to the configured one."""
        self._generated_recovery_token = secret
        self._recovery_secrets = self._encode_recovery_secrets()

    def _encode_recovery_secrets(self) -> list[bytes]:
        return [
            secret.encode("utf-8", "surrogateescape")
            for secret in (self.recovery, self._generated_recovery_token)
            if secret
        ]

    def secrets_for_servers(self) -> dict[str, str]:
        """Return the non-empty secrets that the servers must recognize, keyed by their names under `acl.tokens`."""
        keys = {kind: kind for kind in ("agent", "default", "dns", "replication")}
        keys["registration"] = "config_file_service_registration"
        return {key: secret for kind, key in keys.items() if (secret := self._secret(kind))}

    @property
    def replication(self) -> str:
        """The secret for replication from the primary datacenter."""
        return self._secret("replication")

    @property
    def dns(self) -> str:
        """The secret for DNS queries."""
        return self._secret("dns") or self.default

    @property
    def has_own_dns_token(self) -> bool:
        """Whether DNS queries use another secret than the one from enrollment."""
        return self.dns != self._fallback_secrets.get("dns")

    @property
    def registration(self) -> str:
        """The secret for registering the services and checks in the configuration."""
        return self._secret("registration") or self.default

    @property
    def overrides(self) -> Mapping[str, str]:
        """The secrets set at runtime, including empty ones, keyed by the names in the module's table."""
        return self._runtime_secrets

    def hidden_kinds(self) -> list[str]:
        """Return the kinds whose configured secret has no effect, because a different one was set at runtime."""
        return [kind for kind, secret in self._configured_secrets.items() if secret and self._secret(kind) != secret]

    def watch(self, on_change: Callable[[], None]) -> None:
        """Register a callback that is invoked whenever the secrets change."""
        self._watchers.append(on_change)

    def set_secret(self, kind: str, secret: str) -> None:
        """Override one kind of secret at runtime."""
        self._apply_and_notify(lambda: self._runtime_secrets.update({kind: secret}))

    def set_enrolled_secrets(self, secrets: Mapping[str, str]) -> None:
        """Set the secrets from enrollment, which apply where none is configured."""
        self._apply_and_notify(lambda: self._fallback_secrets.update(secrets))

    def configure(self, configured_secrets: Mapping[str, str], *, keep_runtime_secrets: bool) -> None:
        """Apply reloaded configuration. With `keep_runtime_secrets`, non-empty secrets set at runtime win."""

        def change() -> None:
            self._configured_secrets = dict(configured_secrets)
            self._runtime_secrets = {
                kind: secret for kind, secret in self._runtime_secrets.items() if keep_runtime_secrets and secret
            }

        self._apply_and_notify(change)

    def _apply_and_notify(self, change: Callable[[], None]) -> None:
        old_secrets = [self._secret(kind) for kind in KINDS]
        change()
        self.default, self._recovery_secrets = self._secret("default"), self._encode_recovery_secrets()
        if old_secrets != [self._secret(kind) for kind in KINDS]:
            for on_change in self._watchers:
                on_change()
