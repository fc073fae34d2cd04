"""What test_option_table.py shares with other tests."""

import fnmatch
import re
from pathlib import Path

from pyconsul_agent.config import build
from pyconsul_agent.config.configure import configure
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.primitives.record import fields

ROOT = Path(__file__).resolve().parents[3]
IP = "10.0.0.1"
INTERFACES = [InterfaceAddress("eth0", IP, is_loopback=False, is_default_route=True)]


def table(section=Options, prefix=""):
    """(key, kind, default) of every option."""
    for option in fields(section):
        kind = option.metadata["kind"]
        key = prefix + (option.metadata["key"] or option.name)
        if kind == "section":
            yield from table(type(option.default), f"{key}.")
        elif kind != "derived":
            yield key, kind, option.default


TABLE = {key: (kind, default) for key, kind, default in table()}

TLS_BLOCKS = ("", "tls.defaults.", "tls.internal_rpc.", "tls.https.", "tls.grpc.")
VALUES = {
    "register_containers": "published",
    "limits.txn_max_req_len": 1 << 20,
    "history.max_value_bytes": 1 << 20,
    "acl.down_policy": "deny",
    **{f"telemetry.{name}": "10.0.0.9:8125" for name in ("statsd_address", "statsite_address", "dogstatsd_addr")},
    "telemetry.prefix_filter": ["-consul.rpc"],
    "datacenter": "dc9",
    "present_version": "1.16.4",
    "default_intention_policy": "deny",
    "dns_config.recursor_strategy": "random",
    "limits.request_limits.mode": "enforcing",
    "http_config.idle_timeout": "30s",
    "node_id": "11111111-2222-3333-4444-555555555555",
    "encrypt": "AAECAwQFBgcICQoLDA0ODw==",
    "log_level": "WARN",
    "log_format": "classic",
    "recursors": ["10.0.0.53"],
    "acl.default_policy": "deny",
    "serf_lan_allowed_cidrs": ["10.0.0.0/8"],
    "serf_wan_allowed_cidrs": ["10.0.0.0/8"],
    "dns_allow_recursion": ["10.0.0.0/8"],
    "http_config.allowed_hosts": ["consul.example.com"],
    "http_config.allow_write_http_from": ["10.0.0.0/8"],
    "bootstrap_expect": 3,
    "gossip_lan.probe_timeout": "600ms",
    "gossip_wan.probe_timeout": "600ms",
    "performance.rpc_hold_timeout": "9s",
    "ports.serf_lan": 18301,
    "ports.server": 18300,
    "ports.http": 18500,
    "ports.https": 8501,
    "ports.grpc": 18502,
    "ports.grpc_tls": 18503,
    "ports.dns": 18600,
    "ports.rpc": 18400,
    "auto_encrypt.ip_san": ["10.0.0.9"],
    "unix_sockets.mode": "0777",
    "unix_sockets.user": "7",
    "unix_sockets.group": "8",
    "leave_on_terminate": False,
    "services": [{"name": "web"}],
    "checks": [{"name": "c", "ttl": "10s"}],
    "watches": [{"type": "event", "args": ["x"]}],
    "syslog_facility": "LOCAL3",
    **{f"{block}tls_min_version": "tls13" for block in TLS_BLOCKS},
    **{f"{block}tls_cipher_suites": "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256" for block in TLS_BLOCKS},
    **{f"{block}tls_ecdh_curves": "X25519" for block in TLS_BLOCKS if block},
    **dict.fromkeys(("bind_addr", "client_addr", "serf_lan", "serf_wan"), "10.0.0.9"),
    **{f"addresses.{name}": "10.0.0.9" for name in ("dns", "http", "https", "grpc", "grpc_tls", "rpc")},
    **{f"advertise_addr{name}": "10.0.0.9" for name in ("", "_ipv4", "_wan", "_wan_ipv4")},
    **dict.fromkeys(("advertise_addr_ipv6", "advertise_addr_wan_ipv6"), "fd00::9"),
}
PREREQUISITES = {
    **{key: {"backup": {"s3": {"bucket": "other"}}} for key in TABLE if key.startswith("backup.s3.")},
    **{key: {"external_checks": {"enabled": True}} for key in TABLE if key.startswith("external_checks.")},
    "external_checks.enabled": {},
    "connect.ca_provider": {"connect": {"enabled": True}},
    "connect.ca_config": {"connect": {"enabled": True}},
    "ui_config.content_path": {"ui_config": {"enabled": True}},
    "ui_config.dashboard_url_templates": {"ui_config": {"enabled": True}},
    "telemetry.disable_hostname": {"telemetry": {"statsd_address": "10.0.0.9:8125"}},
    "telemetry.dogstatsd_tags": {"telemetry": {"dogstatsd_addr": "10.0.0.9:8125"}},
    "server_name": {"enable_agent_tls_for_checks": True},
    "bootstrap": {"server": True},
    "bootstrap_expect": {"server": True},
    "auto_encrypt.allow_tls": {"server": True, "cert_file": "cert.pem", "key_file": "key.pem"},
    "auto_encrypt.tls": {"ca_file": "x", "retry_join": ["x"]},
    **{
        f"{block}verify_{what}": {"ca_file": "x"}
        for block in TLS_BLOCKS
        for what in ("incoming", "incoming_rpc", "incoming_https", "outgoing", "server_hostname")
    },
    **{key: {"ca_file": "y", "ports": {"grpc_tls": 8503}} for key in TABLE if key.startswith("tls.grpc.")},
    "advertise_addr_ipv6": {"bind_addr": "fd00::1"},
    "advertise_addr_wan_ipv6": {"bind_addr": "fd00::1"},
    "syslog_facility": {"enable_syslog": True},
    **{key: {"acl": {"enabled": True}} for key in TABLE if key.startswith("acl.") and key != "acl.enabled"},
    **{f"log_rotate_{name}": {"log_file": "/log/"} for name in ("bytes", "duration", "max_files")},
    **{f"retry_{name}": {"retry_join": ["x"]} for name in ("interval", "max")},
    **{f"retry_{name}_wan": {"retry_join_wan": ["x"]} for name in ("interval", "max")},
}
"""What has to be set beside a key for it to mean something."""


def sample_value(key):
    kind, default = TABLE[key]
    number = default if isinstance(default, int) else 0
    values_by_kind = {
        "text": "x", "flag": not default, "integer": number + 1, "number": 7.5, "duration": "8s", "texts": ["x"],
        "text_map": {"a": "b"}, "duration_map": {"a": "3s"}, "blocks": [{}], "block": {"a": 1},
    }  # fmt: skip
    return VALUES.get(key, values_by_kind[kind])


def nest_key(key, value):
    if key.startswith("telemetry.disable_compat_1"):
        return {"telemetry": {"disable_compat_1.9": value}}
    head, _, rest = key.partition(".")
    return {head: nest_key(rest, value)} if rest else {head: value}


class Folders:
    def exists(self, path):
        return False

    def is_dir(self, path):
        return True


def load_options(*blocks):
    raw = {"data_dir": "/d"}
    for block in blocks:
        raw |= build.check(block)[0]
    return configure(Sources(flags=raw), files=Folders(), interfaces=INTERFACES, hostname="h")


def ignored_key_patterns():
    """Patterns of keys that docs/reference/differences.md lists as without effect."""
    page = (ROOT / "docs/reference/differences.md").read_text()
    section = page.partition("## Keys without effect\n")[2].partition("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("| `")]
    return [pattern for row in rows for pattern in re.findall(r"`([^`]+)`", row.split("|")[1])]


def is_listed(key):
    return any(fnmatch.fnmatchcase(key, pattern) for pattern in ignored_key_patterns())
