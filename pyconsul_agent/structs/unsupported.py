"""The table of Consul features that pyconsul does not support.

Error messages and the output of `migrate check` come from the same rows, so they stay in sync. To add an unsupported
feature, add a row here and its detection in `state/migration.py`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.catalog import ConnectProxyConfig
from pyconsul_agent.version import ENVOY_VERSION_MIN

SUPPORTED_PROXY_KINDS = ("connect-proxy", "api-gateway", "ingress-gateway", "mesh-gateway", "terminating-gateway")
SUPPORTED_CA_PROVIDERS = ("consul", "vault")
UNSUPPORTED_VAULT_KEYS = ("rootpkinamespace", "intermediatepkinamespace", "privatekey")
SUPPORTED_VAULT_LOGINS = ("approle", "cert", "github", "jwt", "kubernetes", "ldap", "okta", "radius", "userpass")
JWKS_DISCOVERY_TYPES = ("STRICT_DNS", "LOGICAL_DNS", "STATIC")
SUPPORTED_AUTH_METHODS = ("jwt", "kubernetes")
WAN_FEDERATION_KEY = "consul-wan-federation"
BOOTSTRAP_TEMPLATE_KEY = "envoy_bootstrap_json_tpl"
_ENVOY_VERSION_MIN_TEXT = "{}.{}".format(*ENVOY_VERSION_MIN)
_UNSERVED_PROXIES_EFFECT = f"Envoy before {_ENVOY_VERSION_MIN_TEXT} and Consul Dataplane get no configuration."


class Unsupported(enum.Enum):
    """An unsupported feature: its error message, with `{}` for the variable part, and its effect on a migrating
    cluster.
    """

    GATEWAY_KIND = "{} is not supported by this agent", "proxies of an unknown kind: they get no configuration"
    WAN_FEDERATION = (
        "WAN federation through mesh gateways is not supported by this agent",
        "mesh gateways that federate servers: they carry only mesh traffic, so servers must reach each other directly",
    )
    EXTENSION = (
        "Envoy extension {} is not supported by this agent",
        "Envoy extensions in registrations: they are ignored, and a sidecar that requires one serves no traffic",
    )
    PROXY_KEY = "{} is not supported by this agent", f"{BOOTSTRAP_TEMPLATE_KEY}: `connect envoy` refuses it"
    HOST_NAME = "{} is not an IP address and port", "sidecars whose address is a host name: they receive no traffic"
    JWT_WITHOUT_HTTP = (
        "intentions that require a JWT deny all traffic, because the protocol is not http, http2 or grpc",
        "JWT requirements for services that do not speak HTTP: they deny traffic, whereas Consul ignores them",
    )
    JWT_KEY_SERVER = (
        "{} is not supported for a key server",
        "JWT providers with CaCertificateProviderInstance, EDS or ORIGINAL_DST: they reject all tokens",
    )
    JWT_STRICTER = (
        "the key server's certificate is not verified; set TrustedCA",
        "JWT requirements apply even if the default policy is allow. ClockSkewSeconds takes effect. A key server's "
        "certificate must match the host in its URI, and a key server without TrustedCA is reported as a finding.",
    )
    CA_PROVIDER = (
        "the CA provider {} is not supported by this version",
        "the Connect CA provider: no certificates can be signed",
    )
    VAULT_KEY = "{} is not supported with Vault", "unsupported Vault CA settings: no certificates can be signed"
    VAULT_LOGIN = (
        f'the auth method "{{}}" is not supported: use one of {", ".join(SUPPORTED_VAULT_LOGINS)}',
        "the CA's Vault auth method: no certificates can be signed",
    )
    AUTH_METHOD = (
        f"Invalid Auth Method: Type should be one of: [{' '.join(SUPPORTED_AUTH_METHODS)}]",
        f"auth methods of types other than {' and '.join(SUPPORTED_AUTH_METHODS)}: logins are refused",
    )
    ENVOY_JSON = (
        "Permission denied: Missing mesh:write for {}",
        "Envoy JSON and extensions: registering them again fails unless the token has mesh:write",
    )
    OLD_ENVOY = (
        f"Envoy {{}} is too old: this agent needs {_ENVOY_VERSION_MIN_TEXT} or later",
        _UNSERVED_PROXIES_EFFECT,
    )
    DATAPLANE = (
        "Consul Dataplane is not supported by pyconsul: run Envoy with a client agent and `connect envoy`",
        _UNSERVED_PROXIES_EFFECT,
    )
    GRPC_LOGIN = (
        "logging in over gRPC is not supported by pyconsul: give this program a static ACL token",
        "Kubernetes catalog sync needs `ports.grpc` or `ports.grpc_tls` on the servers, and with ACLs a static token: "
        "it cannot log in with an auth method. Only consul-k8s 1.2.4 is tested.",
    )
    TEMPLATE = (
        "the expression is malformed or not supported",
        "Prepared query templates support only variable names and match(), not other expressions.",
    )

    def refusal(self, what: str = "") -> str:
        """Return the error message for the caller or the log."""
        template: str = self.value[0]
        return template.format(what)

    @property
    def effect(self) -> str:
        """The effect that `migrate check` prints."""
        effect_text: str = self.value[1]
        return effect_text


def _is_json_key(key: str) -> bool:
    """Return whether a key is `envoy_*_json` or `envoy_*_json_tpl`, in any spelling that pyconsul or Consul accepts."""
    folded_key = key.casefold().replace("_", "")
    return folded_key.startswith("envoy") and folded_key.endswith(("json", "jsontpl"))


def json_of_proxy(proxy: ConnectProxyConfig) -> set[tuple[str, str]]:
    """Return the (key, value) pairs that hold Envoy JSON in the config of a proxy and its upstreams."""
    configs = (proxy.config, *(upstream.config for upstream in proxy.upstreams or ()))
    return {
        (key, str(item)) for config in configs for key, item in (config or {}).items() if item and _is_json_key(key)
    }


def folded_keys(config: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the set values with keys lowercased and without underscores, which is how Consul's decoder
    compares them.
    """
    return {str(key).replace("_", "").lower(): value for key, value in (config or {}).items() if value}
