"""Parses and validates a CA provider's `Config`, and fills in its defaults."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.ca.vault_login import auth_method, check_files
from pyconsul_agent.structs.base import Duration, GoStruct, duration, wire
from pyconsul_agent.structs.connect_ca import CAConfiguration
from pyconsul_agent.structs.unsupported import SUPPORTED_CA_PROVIDERS, UNSUPPORTED_VAULT_KEYS, Unsupported
from pyconsul_agent.tls.contexts import bounded_reader
from pyconsul_agent.tls.pem import read_pem
from pyconsul_agent.wire.go import mapstructure
from pyconsul_agent.wire.go.gotypes import format_duration, quote

HOUR = duration(3600)
YEAR = Duration(8760 * HOUR)
LEAF_TTL_MIN = HOUR
KEY_BITS = {"ec": (256, 224, 384, 521), "rsa": (2048, 4096)}
"""The allowed key sizes by key type. The first size is the default."""
STORED_NAMES = (
    "LeafCertTTL",
    "IntermediateCertTTL",
    "RootCertTTL",
    "RotationPeriod",
    "PrivateKeyType",
    "PrivateKeyBits",
    "PrivateKey",
    "RootCert",
    "CSRMaxPerSecond",
    "CSRMaxConcurrent",
    "Address",
    "Token",
    "Namespace",
    "RootPKIPath",
    "IntermediatePKIPath",
    "CAFile",
    "CAPath",
    "CertFile",
    "KeyFile",
    "TLSServerName",
    "TLSSkipVerify",
    "AuthMethod",
)
NO_ADDRESS_ERROR = "must provide a Vault Address (or VAULT_ADDR) that starts with http:// or https://"
DEFAULT_CONFIG: Mapping[str, Any] = {"IntermediateCertTTL": "8760h", "LeafCertTTL": "72h", "RootCertTTL": "87600h"}
FILE_SETTINGS = {"privatekeyfile": "PrivateKey", "rootcertfile": "RootCert"}
"""Maps each `connect.ca_config` key that specifies a file to the key under which the file's content is stored."""
VAULT_ENV_VARS = {
    "address": "VAULT_ADDR",
    "namespace": "VAULT_NAMESPACE",
    "ca_file": "VAULT_CACERT",
    "ca_path": "VAULT_CAPATH",
    "cert_file": "VAULT_CLIENT_CERT",
    "key_file": "VAULT_CLIENT_KEY",
    "tls_server_name": "VAULT_TLS_SERVER_NAME",
}
"""The environment variables that Vault's own client reads.

VAULT_TOKEN is excluded, because an API caller could have it sent to any address.
"""


class CASettings(GoStruct):
    """The CA provider settings, combining Consul's `ConsulCAProviderConfig` and `VaultCAProviderConfig`.

    The Vault fields start at `address`.
    """

    leaf_ttl: Duration = wire("LeafCertTTL", default=Duration(72 * HOUR))
    intermediate_ttl: Duration = wire("IntermediateCertTTL", default=YEAR)
    root_ttl: Duration = wire("RootCertTTL", default=Duration(10 * YEAR + 72 * HOUR))
    key_type: str = wire("PrivateKeyType", default="ec")
    key_bits: int = wire("PrivateKeyBits", default=0)
    private_key: str = wire("PrivateKey", default="")
    root_cert: str = wire("RootCert", default="")
    max_per_second: float = wire("CSRMaxPerSecond", default=50.0)
    max_concurrent: int = wire("CSRMaxConcurrent", default=0)
    address: str = wire("Address", default="")
    token: str = wire("Token", default="")
    namespace: str = wire("Namespace", default="")
    root_path: str = wire("RootPKIPath", default="")
    intermediate_path: str = wire("IntermediatePKIPath", default="")
    ca_file: str = wire("CAFile", default="")
    ca_path: str = wire("CAPath", default="")
    cert_file: str = wire("CertFile", default="")
    key_file: str = wire("KeyFile", default="")
    tls_server_name: str = wire("TLSServerName", default="")
    tls_skip_verify: bool = wire("TLSSkipVerify", default=False)
    auth_method: Any = wire("AuthMethod", default=None)

    @property
    def key_kind(self) -> tuple[str, int]:
        """The type and size of generated keys."""
        return self.key_type, self.key_bits or KEY_BITS[self.key_type][0]

    def provider_id(self, *, is_primary: bool) -> str:
        """Return the ID of the row in which a Consul leader looks for the key."""
        text = f"{self.private_key},{self.root_cert},{str(is_primary).lower()}"
        return hashlib.sha256(text.encode("utf-8", "surrogateescape")).digest().hex(":")


def initial_configuration(provider: str, block: Mapping[str, Any], files: Files) -> CAConfiguration:
    """Convert `connect.ca_provider` and `connect.ca_config` to their stored form. Raises ValueError for a bad file."""
    names = {name.lower(): name for name in STORED_NAMES}
    config = dict(DEFAULT_CONFIG)
    for key, value in block.items():
        if name := FILE_SETTINGS.get(_normalize_key(key)):
            config[name] = read_pem(str(value), bounded_reader(files))
            if not config[name].strip():
                raise ValueError(f"{value} is empty")
        elif _normalize_key(key) == "authmethod" and (method := auth_method(value)):
            config["AuthMethod"] = method.stored
        else:
            config[names.get(_normalize_key(key), key)] = value
    return CAConfiguration(provider=provider, config=config, cluster_id=_cluster_id(block))


def _cluster_id(block: Mapping[str, Any]) -> str:
    cluster_id = str(block.get("cluster_id") or "").lower()
    if cluster_id and not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", cluster_id):
        raise ValueError("cluster_id was supplied but was not a valid UUID")
    return cluster_id


def vault_settings(settings: CASettings, own_block: Mapping[str, Any], environ: Mapping[str, str]) -> CASettings:
    """Return `settings` with unset values filled in from this server's environment. Raises ValueError.

    `own_block` is this server's `connect.ca_config`, which determines the files that an auth method may read.
    """
    if method := auth_method(settings.auth_method):
        local_method = auth_method(
            next((value for key, value in own_block.items() if _normalize_key(key) == "authmethod"), None)
        )
        check_files(method, local_method.files.values() if local_method else ())
    overrides: dict[str, Any] = {
        name: getattr(settings, name) or environ.get(variable, "") for name, variable in VAULT_ENV_VARS.items()
    }
    if settings.ca_file or settings.ca_path:
        overrides |= {"ca_file": settings.ca_file, "ca_path": settings.ca_path}
    elif environ.get("VAULT_SKIP_VERIFY", "").lower() in ("1", "t", "true"):
        overrides["tls_skip_verify"] = True
    if not overrides["address"].startswith(("http://", "https://")):
        raise ValueError(NO_ADDRESS_ERROR)
    return replace(settings, **overrides)


def configuration_warnings(provider: str, block: Mapping[str, Any]) -> list[str]:
    """Return the problems in `connect.ca_provider` and `connect.ca_config` that can be found without reading files."""
    known_keys = {*map(_normalize_key, STORED_NAMES), *FILE_SETTINGS, *UNSUPPORTED_VAULT_KEYS, "clusterid"}
    lines = [
        f"connect.ca_config.{key} is unknown and will be ignored"
        for key in block
        if _normalize_key(key) not in known_keys
    ]
    names = {_normalize_key(name): name for name in STORED_NAMES} | FILE_SETTINGS
    config = {names.get(_normalize_key(key), key): value for key, value in block.items()}
    try:
        _cluster_id(block)
        parse_settings(CAConfiguration(provider=provider, config=config))
    except (RPCError, ValueError) as error:
        lines.append(f"connect: no CA can be created with these settings: {' '.join(str(error).split())}")
    return lines


def decode_settings(config: CAConfiguration) -> CASettings:
    """Decode the settings without validation, which a configuration stored by Consul may fail. Raises ValueError."""
    return mapstructure.decode(CASettings, dict(config.config or {}))[0]


def with_stored_key(new_config: CAConfiguration, stored_config: CAConfiguration | None) -> CAConfiguration:
    """Add the stored settings of the key and root that a new configuration does not replace. Raises ValueError.

    compat: Consul resets what is omitted, so a change of any other setting can rotate the root.
    """
    if stored_config is None or stored_config.provider != new_config.provider:
        return new_config
    given = {key.lower() for key in new_config.config or {}}
    names_kind = bool(given & {"privatekeytype", "privatekeybits"})
    if "privatekey" in given or (names_kind and _key_kind(new_config) != _key_kind(stored_config)):
        return new_config
    omitted = {"privatekey", "rootcert", *(() if names_kind else ("privatekeytype", "privatekeybits"))} - given
    kept = {key: value for key, value in (stored_config.config or {}).items() if key.lower() in omitted}
    return replace(new_config, config={**(new_config.config or {}), **kept}) if kept else new_config


def _key_kind(config: CAConfiguration) -> tuple[str, int] | None:
    settings = decode_settings(config)
    return settings.key_kind if settings.key_type in KEY_BITS else None


def parse_settings(config: CAConfiguration) -> CASettings:
    """Decode and validate the settings. Raises RPCError for an unsupported provider or invalid values."""
    if config.provider == "aws-pca":
        raise RPCError(Unsupported.CA_PROVIDER.refusal(quote(config.provider)))
    if config.provider not in SUPPORTED_CA_PROVIDERS:
        raise RPCError(f"could not initialize provider: unknown CA provider {quote(config.provider)}")
    try:
        for key, value in (config.config or {}).items():
            # Accepting file paths here would let an API caller read any file on the server.
            if name := FILE_SETTINGS.get(_normalize_key(key)):
                raise ValueError(
                    f"{key} is only allowed in the agent's configuration: send the file's content as {name}"
                )
            if config.provider == "vault" and value and _normalize_key(key) in UNSUPPORTED_VAULT_KEYS:
                raise ValueError(Unsupported.VAULT_KEY.refusal(key))
        settings = decode_settings(config)
        _validate(settings)
        if config.provider == "vault":
            _validate_vault(settings)
    except ValueError as error:
        raise RPCError(f"error configuring provider: {error}") from None
    return settings


def _normalize_key(key: str) -> str:
    return key.replace("_", "").lower()


def _validate_vault(settings: CASettings) -> None:
    method = auth_method(settings.auth_method)
    may_be_in_environment = not settings.address and (settings.token or method)
    if not may_be_in_environment and not settings.address.startswith(("http://", "https://")):
        raise ValueError(NO_ADDRESS_ERROR)
    if not settings.token and method is None:
        raise ValueError("must provide a Vault token or configure a Vault auth method")
    if settings.token and method is not None:
        raise ValueError("only one of Vault token or Vault auth method can be provided, but not both")
    for name, path in (("RootPKIPath", settings.root_path), ("IntermediatePKIPath", settings.intermediate_path)):
        if not re.fullmatch(r"\w[\w./-]*", path.strip("/"), re.ASCII):
            raise ValueError(f"must provide the path of a PKI mount as {name}")
    if settings.root_path.strip("/") == settings.intermediate_path.strip("/"):
        raise ValueError("RootPKIPath and IntermediatePKIPath must differ")


def _validate(settings: CASettings) -> None:
    if settings.root_cert and not settings.private_key:
        raise ValueError("must provide a private key when providing a root cert")
    if settings.leaf_ttl < LEAF_TTL_MIN:
        raise ValueError(f"leaf cert TTL must be greater or equal than {format_duration(LEAF_TTL_MIN)}")
    if settings.leaf_ttl > YEAR:
        raise ValueError(f"leaf cert TTL must be less than {format_duration(YEAR)}")
    if settings.intermediate_ttl < 3 * settings.leaf_ttl:
        min_ttl = format_duration(3 * settings.leaf_ttl)
        raise ValueError(f"Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL (>={min_ttl}).")
    if settings.root_ttl < settings.leaf_ttl:
        raise ValueError("root cert TTL must not be less than the leaf cert TTL")
    if settings.key_type not in KEY_BITS:
        raise ValueError("private key type must be either 'ec' or 'rsa'")
    if settings.key_kind[1] not in (sizes := KEY_BITS[settings.key_type]):
        raise ValueError(f"{settings.key_type.upper()} key length must be one of {tuple(sorted(sizes))} bits")
