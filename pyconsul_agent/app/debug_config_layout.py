"""Converts `DebugConfig` to the Consul 1.16.4 layout, which groups the ACL and TLS keys and adds new keys."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.config.options import Options, PortTLS
from pyconsul_agent.config.tls import cipher_suite_names
from pyconsul_agent.structs.base import duration
from pyconsul_agent.wire.go.gotypes import format_duration

HIDDEN_PLACEHOLDER = "hidden"
ACL_RESOLVER_KEYS = ("ACLDefaultPolicy", "ACLDownPolicy", "ACLPolicyTTL", "ACLRoleTTL", "ACLTokenTTL")
STATIC_RUNTIME_KEYS = ("EncryptVerifyIncoming", "EncryptVerifyOutgoing")
REMOVED_KEYS = frozenset(
    {
        *ACL_RESOLVER_KEYS,
        *STATIC_RUNTIME_KEYS,
        "ACLDatacenter",
        "ACLDisabledTTL",
        "ACLMasterToken",
        "CAFile",
        "CAPath",
        "CertFile",
        "KeyFile",
        "StartJoinAddrsLAN",
        "StartJoinAddrsWAN",
        "TLSCipherSuites",
        "TLSMinVersion",
        "TLSPreferServerCipherSuites",
        "VerifyIncoming",
        "VerifyIncomingHTTPS",
        "VerifyIncomingRPC",
        "VerifyOutgoing",
        "VerifyServerHostname",
    }
)
NO_EFFECT_FIELDS: Mapping[str, Any] = {
    "AutoReloadConfigCoalesceInterval": "1s",
    "BuildDate": "1970-01-01 00:00:01 +0000 UTC",
    "Cloud": {},
    "Experiments": [],
    "GRPCKeepaliveInterval": "30s",
    "GRPCKeepaliveTimeout": "20s",
    "LocalProxyConfigResyncInterval": "30s",
    "Locality": None,
    "PeeringEnabled": False,
    "PeeringTestAllowPeerRegistrations": False,
    "RaftLogStoreConfig": {"Backend": "sqlite"},
    "Reporting": {"License": {"Enabled": False}},
    "ServerRejoinAgeMax": "0s",
    "VersionMetadata": "",
    "XDSUpdateRateLimit": 0,
}
LIMIT_MODES = ("disabled", "permissive", "enforcing")


def to_grouped_layout(flat_config: Mapping[str, Any], options: Options) -> dict[str, Any]:
    """Convert `flat_config` from the keys of Consul 1.10.11 to those of 1.16.4."""
    limits = options.limits.request_limits
    tls = options.tls
    return {
        "GRPCTLSAddrs": [],
        "GRPCTLSPort": -1,
        **{key: value for key, value in flat_config.items() if key not in REMOVED_KEYS},
        **NO_EFFECT_FIELDS,
        "ACLInitialManagementToken": HIDDEN_PLACEHOLDER,
        "ACLResolverSettings": {
            key: flat_config[key] for key in (*ACL_RESOLVER_KEYS, "ACLsEnabled", "Datacenter", "NodeName")
        },
        "AutoReloadConfig": options.auto_reload_config,
        "DNSRecursorStrategy": options.dns_config.recursor_strategy,
        "RPCClientTimeout": format_duration(duration(options.limits.rpc_client_timeout)),
        "RequestLimitsMode": LIMIT_MODES.index(limits.mode),
        "RequestLimitsReadRate": limits.read_rate if limits.read_rate >= 0 else sys.float_info.max,
        "RequestLimitsWriteRate": limits.write_rate if limits.write_rate >= 0 else sys.float_info.max,
        "StaticRuntimeConfig": {key: flat_config[key] for key in STATIC_RUNTIME_KEYS},
        "TLS": {
            "AutoTLS": options.auto_encrypt.tls,
            "Domain": options.domain,
            "EnableAgentTLSForChecks": options.enable_agent_tls_for_checks,
            "GRPC": _port(tls.grpc),
            "HTTPS": _port(tls.https),
            "InternalRPC": _port(tls.internal_rpc),
            "NodeName": options.node_name,
            "ServerMode": options.server,
            "ServerName": options.server_name,
        },
    }


def _port(tls: PortTLS) -> dict[str, Any]:
    return {
        "CAFile": tls.ca_file,
        "CAPath": tls.ca_path,
        "CertFile": tls.cert_file,
        "CipherSuites": list(cipher_suite_names(tls)),
        "KeyFile": HIDDEN_PLACEHOLDER,
        "TLSMinVersion": tls.tls_min_version,
        "UseAutoCert": bool(getattr(tls, "use_auto_cert", False)),
        "VerifyIncoming": bool(tls.verify_incoming),
        "VerifyOutgoing": bool(tls.verify_outgoing),
        "VerifyServerHostname": bool(getattr(tls, "verify_server_hostname", False)),
    }
