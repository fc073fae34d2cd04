"""Tokenizes and redacts cloud auto-join strings such as `provider=aws tag_key=role tag_value="a b"`."""

from __future__ import annotations

from pyconsul_agent.primitives import patterns
from pyconsul_agent.wire.redaction import redacted_url

NON_SECRET_KEYS = {
    "aws": ("region", "tag_key", "tag_value", "addr_type", "service", "ecs_cluster", "ecs_family", "endpoint"),
    "azure": (
        "tenant_id",
        "client_id",
        "subscription_id",
        "tag_name",
        "tag_value",
        "resource_group",
        "vm_scale_set",
        "endpoint",
    ),
    "gce": ("project_name", "zone_pattern", "tag_value", "credentials_file", "endpoint"),
    "k8s": ("kubeconfig", "namespace", "label_selector", "field_selector", "host_network"),
}
SECRET_KEYS = {
    "aws": ("access_key_id", "secret_access_key", "session_token"),
    "azure": ("secret_access_key",),
    "gce": (),
    "k8s": (),
}
"""The secret keys of each provider. `NON_SECRET_KEYS` lists the others."""
EXEC_PREFIX = "exec="
"""The prefix of a join address that contains a command line to run."""
JOIN_EXEC_ERROR = "join does not accept exec=: use it in retry_join instead"
JOIN_PROVIDER_ERROR = "join does not accept provider=: cloud auto-join works only in retry_join"
"""The error for a cloud auto-join string passed to `join`.

compat: Consul looks such an address up in DNS, including its secrets.
"""
_TOKEN_PATTERN = patterns.pattern(r'(?s)=|"(?:[^"\\]|\\.)*+(?:"|\\?\Z)|[^ =]+')


def is_cloud_join(address: str) -> bool:
    """Return whether a join address is, or looks like, a cloud auto-join string.

    Misspelled ones contain secrets too.
    """
    return (
        address.startswith(EXEC_PREFIX)
        or "provider=" in address
        or ("=" in address and " " in address and "{{" not in address)
    )


def join_address_problem(address: str) -> str | None:
    """Return the reason why `join` rejects an address, or None for a plain address."""
    if address.startswith(EXEC_PREFIX):
        return JOIN_EXEC_ERROR
    return JOIN_PROVIDER_ERROR if is_cloud_join(address) else None


def tokenize(text: str) -> list[str]:
    """Split the text into keys, equals signs and values, keeping quotes. As in go-discover, only spaces separate."""
    return [word for word in map(str.strip, _TOKEN_PATTERN.findall(text)) if word]


def has_secret(address: str) -> bool:
    """Return whether a cloud auto-join string sets one of the providers' secret keys."""
    secret_keys = {key for keys in SECRET_KEYS.values() for key in keys}
    return is_cloud_join(address) and not secret_keys.isdisjoint(tokenize(address)[::3])


def without_secrets(address: str) -> str:
    """Redact a join address for display. In a cloud auto-join string, only values of known public keys are kept.

    >>> without_secrets('provider=aws tag_value="a b" secret_access_key="c= d"')
    'provider=aws tag_value="a b" secret_access_key=hidden'
    >>> without_secrets("exec=/usr/bin/list-servers --token abc")
    'exec=/usr/bin/list-servers hidden'
    """
    if not is_cloud_join(address):
        return address
    if address.startswith(EXEC_PREFIX):
        program, *arguments = address.removeprefix(EXEC_PREFIX).split() or [""]
        if "=" in program:  # probably an environment variable assignment
            return f"{EXEC_PREFIX}hidden"
        return f"{EXEC_PREFIX}{program} hidden" if arguments else f"{EXEC_PREFIX}{program}"
    non_secret_keys = {"provider", *(key for keys in NON_SECRET_KEYS.values() for key in keys)}
    tokens = tokenize(address)
    pairs = []
    if len(tokens) % 3 or set(tokens[1::3]) != {"="}:
        return "provider=hidden"  # keys cannot be distinguished from values
    for key, value in zip(tokens[::3], tokens[2::3], strict=True):
        pairs.append(
            f"{key}={(redacted_url(value) if '@' in value else value) if key in non_secret_keys else 'hidden'}"
        )
    return " ".join(pairs)
