"""The agent's command line: flags to options, refusals in Consul's words, the start-up screens, import discipline."""

import io
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from conformance.cli.compare import as_intended, with_advice
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.cli.commands.agent import AGENT, FLAGS, build_options, sources_from_flags
from pyconsul_agent.cli.flags import Flag, HelpRequested, UsageError, parse
from pyconsul_agent.cli.main import main
from pyconsul_agent.config.banner import banner, banner_header, ui_address
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.env.real import real_env

ROOT = Path(__file__).resolve().parents[3]
GOLDEN = ROOT / "conformance" / "golden" / "cli"
RUNS = {run["name"]: run for run in json.loads((GOLDEN / "agent.json").read_text())}


class Disk:
    def __init__(self, files):
        self.files = files

    def exists(self, path):
        return path in self.files

    is_file = exists

    def is_dir(self, path):
        return False

    def size(self, path):
        return len(self.read(path))

    def read(self, path, *, bytes_max=None):
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path].encode()[:bytes_max]


def env(files=None, ip="127.0.0.1"):
    addresses = [InterfaceAddress("eth0" if ip != "127.0.0.1" else "lo", ip, is_loopback=ip == "127.0.0.1")]
    return SimpleNamespace(
        files=Disk(files or {}), interfaces=SimpleNamespace(addresses=lambda: addresses), hostname="host1"
    )


FILES = {
    "broken.json": '{"server": true',
    "bad.json": '{"servr": true}',
    "ok.json": '{"data_dir": "/d", "server": true, "bootstrap_expect": 3}',
    "ok.hcl": 'data_dir = "/d"\nserver = true\nbootstrap_expect = 1',
    "empty": "",
    "old.json": '{"data_dir": "/d", "recursor": "8.8.8.8"}',
}


def run(argv, files=FILES):
    out, err = io.StringIO(), io.StringIO()
    code = main(argv, out=out, err=err, stdin=io.BytesIO(), environ={}, make_env=lambda: env(files))
    return code, out.getvalue(), err.getvalue()


def parse_options(*arguments, ip="127.0.0.1"):
    flag_values, rest = parse(AGENT.all_flags(), arguments)
    assert rest == []
    return build_options(sources_from_flags(flag_values, {}), env(ip=ip))


# --- refusals ------------------------------------------------------------------------------------------------------

FAILING_RUNS = [
    name
    for name, recorded in RUNS.items()
    if recorded["exit"] == 1 and not recorded["stdout"] and name not in ("agent-old-dc-flag", "agent-old-atlas-flag")
]


@pytest.mark.parametrize("name", FAILING_RUNS)
def test_agent_errors_match_consul(name):
    recording = RUNS[name]
    code, out, err = run(recording["argv"][1:])
    assert (code, out) == (1, "")
    head, usage, _ = recording["stderr"].partition("{{USAGE}}")
    assert err.startswith(head.removesuffix("\n")) if usage else err == head


VALIDATE = [
    r
    for r in json.loads((GOLDEN / "validate.json").read_text())
    if r["name"] not in ("validate-old.json", "validate-empty")
]


@pytest.mark.parametrize("recorded", VALIDATE, ids=[r["name"] for r in VALIDATE])
def test_validate_output_matches_consul(recorded):
    assert run(recorded["argv"][1:]) == (recorded["exit"], recorded["stdout"], with_advice(recorded["stderr"]))


@pytest.mark.parametrize(
    ("connect", "warning"),
    [
        ({"ca_provider": "valut"}, 'connect.ca_provider is "valut"'),
        ({"ca_provider": "vault"}, "must provide a Vault Address"),
        ({"ca_config": {"leaf_cert_ttl": "3d"}}, 'unknown unit "d"'),
        ({"ca_config": {"root_file": "root.pem"}}, "connect.ca_config.root_file is unknown"),
        ({"ca_config": {"root_cert_file": "root.pem"}}, "must provide a private key"),
        ({"ca_config": {"root_cert_file": "root.pem", "private_key_file": "key.pem", "LeafCertTTL": "2h"}}, ""),
    ],
)
def test_validate_warns_about_invalid_ca_settings(tmp_path, connect, warning):
    path = tmp_path / "ca.json"
    path.write_text(json.dumps({"data_dir": "d", "bind_addr": "127.0.0.1", "connect": {"enabled": True, **connect}}))
    err = io.StringIO()
    assert main(["validate", str(path)], out=io.StringIO(), err=err, environ={}, make_env=real_env) == 0
    assert [warning in line for line in err.getvalue().splitlines()] == ([True] if warning else [])


def test_validate_accepts_consul_0_5_key():
    code, out, err = run(["validate", "old.json"])
    assert (code, out) == (0, "Configuration is valid!\n")
    assert err == '"recursor" is deprecated, use "recursors"\n'


@pytest.mark.parametrize(
    ("block", "reason"),
    [
        ({"watches": [{"type": "nope", "args": ["x"]}]}, "Failed to parse watch (watches[0]): Unsupported watch type"),
        ({"watches": [{"type": "key", "key": "a"}]}, "watches[0] (type key): Must define a watch handler"),
        ({"config_entries": {"bootstrap": [{"Kind": "mash"}]}}, "config_entries.bootstrap[0]: invalid config entry"),
        ({"recursors": ["10.0.0.256"]}, "Invalid recursor address: 10.0.0.256"),
        ({"node_id": "x"}, "specified NodeID is invalid"),
        (
            {"unix_sockets": {"mode": "rw"}, "addresses": {"http": "unix://http.sock"}},
            "unix_sockets.mode: invalid mode specified: rw",
        ),
        ({"enable_syslog": True, "syslog_facility": "NOPE"}, "syslog_facility: invalid syslog facility: NOPE"),
        ({"http_config": {"allow_write_http_from": ["x"]}}, "http_config.allow_write_http_from: invalid CIDR"),
        ({"service": {"name": "web", "prot": 80}}, "invalid config key service.prot"),
    ],
)
def test_validate_rejects_unstartable_config(block, reason, tmp_path):
    file = tmp_path / "agent.json"
    file.write_text(json.dumps({"data_dir": "/d", "bind_addr": "127.0.0.1", **block}))
    out, err = io.StringIO(), io.StringIO()
    assert main(["validate", str(file)], out=out, err=err, environ={}, make_env=real_env) == 1
    assert err.getvalue().startswith("Config validation failed: ") and reason in err.getvalue()
    assert f"{file}" in err.getvalue()


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ('log_format = "loud"', "Invalid log format"),
        ("protocol = 9", "Protocol version"),
        ('acl { default_policy = "maybe" }', "Unsupported default ACL policy"),
        ('node_id = "x"', "NodeID is invalid"),
        ('advertise_addr = "0.0.0.0"', "Advertise address"),
        ('advertise_addr_wan = "0.0.0.0"', "Advertise WAN address"),
        ('recursors = ["0.0.0.0"]', "DNS recursor address"),
        ('recursors = ["10.0.0.256"]', "Invalid recursor address"),
        ('addresses { dns = "unix://dns.sock" }', "DNS address"),
        ("ports { http = 8600 }", "HTTP address"),
        ('advertise_addr = "127.0.0.1"\nports { server = 8500 }', "RPC Advertise address"),
        ('advertise_addr_wan = "127.0.0.1"\nports { serf_wan = 8500 }', "Serf Advertise WAN address"),
        ("verify_incoming = true", "VerifyIncoming"),
    ],
)
def test_validate_locates_error_that_does_not_name_its_key(setting, reason, tmp_path):
    file = tmp_path / "agent.hcl"
    file.write_text(f'data_dir = "/d"\nbind_addr = "127.0.0.1"\n{setting}\n')
    err = io.StringIO()
    assert main(["validate", str(file)], out=io.StringIO(), err=err, environ={}, make_env=real_env) == 1
    assert reason in err.getvalue()
    assert f"({file}:3)" in err.getvalue()


def test_validate_allows_missing_data_dir(tmp_path):
    file = tmp_path / "agent.hcl"
    file.write_text('bind_addr = "127.0.0.1"')

    def judged(*flags):
        err = io.StringIO()
        main(["validate", *flags, str(file)], out=io.StringIO(), err=err, environ={}, make_env=real_env)
        return err.getvalue()

    assert "data_dir cannot be empty" in judged()
    assert judged(f"-data-dir={tmp_path}") == ""
    (tmp_path / "enrollment.json").write_text("{")
    assert "enrollment.json is damaged" in judged(f"-data-dir={tmp_path}")


def test_configtest_is_silent_when_valid():
    assert run(["configtest", "-config-file", "ok.json"]) == (0, "", "")
    assert run(["configtest", "-config-file", "bad.json"])[0] == 1


# --- flags ---------------------------------------------------------------------------------------------------------


def test_flags_become_options():
    result = parse_options(
        "-server", "--data-dir=/d", "-bootstrap-expect", "3", "-retry-join=a", "-retry-join", "b", "-dns-port=53",
        "-node-meta", "zone:z1", "-ui-dir=/ui", "-client", "0.0.0.0", "-rejoin", "-log-format=classic",
    )  # fmt: skip
    assert (result.server, result.bootstrap_expect, result.retry_join) == (True, 3, ("a", "b"))
    assert (result.ports.dns, result.node_meta) == (53, {"zone": "z1"})
    assert (result.ui_config.enabled, result.ui_config.dir) == (True, "")
    assert (result.resolved.http, result.rejoin_after_leave) == (("0.0.0.0",), True)
    assert result.log_format == "classic"


def test_consul_0_5_flags_are_accepted():
    result = parse_options("-data-dir=/d", "-dc", "EAST", "-atlas=a/b", "-atlas-join", "-atlas-token", "x")
    assert result.datacenter == "east"
    assert [w for w in result.warnings if "atlas" in w] == [
        f"-{name} has no effect: the service that it used no longer exists"
        for name in ("atlas", "atlas-token", "atlas-join")
    ]


def test_config_sources_keep_command_line_order():
    flag_values, _ = parse(FLAGS, ["-config-dir", "a", "-config-file", "b", "-config-dir", "c"])
    assert flag_values["paths"] == ["a", "b", "c"]


REFERENCE_FLAGS = """
advertise advertise-wan allow-write-http-from alt-domain bind bootstrap bootstrap-expect
check_output_max_size client config-dir config-file config-format data-dir datacenter
default-query-time dev disable-host-node-id disable-keyring-file dns-port domain
enable-local-script-checks enable-script-checks encrypt grpc-port hcl http-port https-port join
join-wan log-file log-json log-level log-rotate-bytes log-rotate-duration log-rotate-max-files
max-query-time node node-id node-meta non-voting-server pid-file primary-gateway protocol
raft-protocol read-replica recursor rejoin retry-interval retry-interval-wan retry-join
retry-join-wan retry-max retry-max-wan segment serf-lan-allowed-cidrs serf-lan-bind serf-lan-port
serf-wan-allowed-cidrs serf-wan-bind serf-wan-port server server-port syslog ui ui-content-path
ui-dir
"""


def test_every_consul_flag_is_known():
    flag_names = {flag.name for flag in FLAGS}
    assert flag_names >= set(REFERENCE_FLAGS.split())


SAMPLE_FLAGS = (
    Flag("b", "bool", ""), Flag("s", "string", ""), Flag("n", "int", ""), Flag("l", "strings", ""),
    Flag("d", "duration", ""), Flag("p", "pairs", ""),
)  # fmt: skip
PARSED = [
    (["-b", "true"], {"b": True}, ["true"]),
    (["-b=false", "--s", "-b"], {"b": False, "s": "-b"}, []),
    (["-s=a=b", "-s="], {"s": ""}, []),
    (["x", "-b"], {}, ["x", "-b"]),
    (["-b", "--", "-s"], {"b": True}, ["-s"]),
    (["-"], {}, ["-"]),
    (["-l", "1", "-l=2"], {"l": ["1", "2"]}, []),
    (["-p", "a=1", "-p=b=2=3"], {"p": {"a": "1", "b": "2=3"}}, []),
    (["-n=-5"], {"n": -5}, []),
]


@pytest.mark.parametrize(("arguments", "given", "rest"), PARSED)
def test_flag_parsing_matches_go(arguments, given, rest):
    assert parse(SAMPLE_FLAGS, arguments) == (given, rest)


INVALID_ARGUMENTS = [
    (["-x"], "flag provided but not defined: -x"),
    (["-s"], "flag needs an argument: -s"),
    (["-b=maybe"], 'invalid boolean value "maybe" for -b: parse error'),
    (["-n=3x"], 'invalid value "3x" for flag -n: strconv.Atoi: parsing "3x": invalid syntax'),
    (["-d=5"], 'invalid value "5" for flag -d: time: missing unit in duration "5"'),
    (["---b"], "bad flag syntax: ---b"),
    (["-=b"], "bad flag syntax: -=b"),
]


@pytest.mark.parametrize(("arguments", "error"), INVALID_ARGUMENTS)
def test_flag_errors_match_go(arguments, error):
    with pytest.raises(UsageError) as caught:
        parse(SAMPLE_FLAGS, arguments)
    assert str(caught.value) == error


def test_all_help_flag_spellings_work():
    for word in ("-h", "--help", "-help"):
        with pytest.raises(HelpRequested):
            parse(SAMPLE_FLAGS, [word])


# --- screens -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", ["agent-expect-1", "agent-bad-node-name", "agent-dev", "agent-client-sigterm", "agent-server-sigterm"]
)
def test_modern_banner_matches_consul(name):
    recording = RUNS[name]
    screen, mark, _ = as_intended(recording, "stdout").partition("==> Log data will now stream in as it occurs:\n\n")
    node_id = screen.split("Node ID: '")[1].split("'")[0]
    options = parse_options(*recording["argv"][2:], f"-present-version={RECORDED_VERSION}")
    assert banner(options, node_id=node_id, encrypted=False) == screen + mark


CLASSIC = """\
==> Consul agent running!
         Node name: 'node1'
        Datacenter: 'dc1'
            Server: true (bootstrap: true)
       Client Addr: 0.0.0.0 (HTTP: 8500, HTTPS: -1, DNS: 53, RPC: 8400)
      Cluster Addr: 172.17.0.2 (LAN: 8301, WAN: 8302)
    Gossip encrypt: false, RPC-TLS: false, TLS-Incoming: false
             Atlas: <disabled>

==> Log data will now stream in as it occurs:

"""


def test_classic_banner_matches_consul_0_5():
    result = parse_options(
        "-data-dir=/d", "-server", "-bootstrap", "-node=node1", "-client=0.0.0.0", "-dns-port=53",
        "-hcl=ports { rpc = 8400 }", "-log-format=classic", ip="172.17.0.2",
    )  # fmt: skip
    assert banner_header(result) == "==> Starting Consul agent...\n==> Starting Consul agent RPC...\n"
    assert banner(result, node_id="x", encrypted=False) == CLASSIC


def test_banner_shows_encryption_with_keyring_file_only():
    modern = banner(parse_options("-data-dir=/d"), node_id="x", encrypted=True)
    assert "     Gossip Encryption: true\n" in modern
    classic = banner(parse_options("-data-dir=/d", "-log-format=classic"), node_id="x", encrypted=True)
    assert "    Gossip encrypt: true, RPC-TLS: false," in classic


@pytest.mark.parametrize(
    ("arguments", "address"),
    [
        (["-data-dir=/d"], ""),
        (["-data-dir=/d", "-ui"], "http://127.0.0.1:8500/ui/"),
        (["-dev", "-http-port=80", "-ui-content-path=/consul"], "http://127.0.0.1:80/consul/"),
        (["-data-dir=/d", "-ui", "-client=0.0.0.0"], "http://172.17.0.2:8500/ui/"),
        (["-data-dir=/d", "-ui", "-client=::1"], "http://[::1]:8500/ui/"),
        (["-data-dir=/d", "-ui", "-http-port=-1"], ""),
        (["-data-dir=/d", "-ui", '-hcl=addresses { http = "unix:///run/http" }'], ""),
    ],
)
def test_banner_shows_ui_address(arguments, address):
    assert ui_address(parse_options(*arguments, ip="172.17.0.2")) == address


def test_json_logging_has_no_banner():
    assert banner(parse_options("-data-dir=/d", "-log-json"), node_id="x", encrypted=False) == ""


# --- start-up time -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("arguments", [["version"], ["members", "-http-addr=127.0.0.1:1"], ["kv", "get", "-h"]])
def test_light_commands_import_nothing_heavy(arguments):
    script = (
        "import sys; from pyconsul_agent.cli.main import main; main(sys.argv[1:]); "
        "heavy = {'aiohttp', 'cryptography', 'asyncio', 'structlog', 'msgpack', 'dnslib'} & set(sys.modules); "
        "sys.exit(f'imported {sorted(heavy)}' if heavy else 0)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 0, done.stderr


def test_kv_commands_import_no_file_parser():
    assert modules_imported_by("pyconsul_agent.cli.commands.kv", {"pyconsul_agent.wire.go.gojson_reader"}) == []


@pytest.mark.gate
@pytest.mark.usefixtures("without_coverage")
def test_rare_modules_are_imported_lazily():
    """Together they would add a megabyte to each idle agent."""
    rare = {
        "html",
        "mimetypes",
        "pyconsul_agent.query.bexpr.expression",
        "pyconsul_agent.agent.containers.registration",
        "pyconsul_agent.agent.remote_exec",
        "pyconsul_agent.client.auto_encrypt",
        "pyconsul_agent.wire.ipc",
    }
    assert modules_imported_by("pyconsul_agent.app.process, pyconsul_agent.server.node", rare) == []


@pytest.mark.gate
def test_startup_stays_within_dataclass_budget():
    """Defining a dataclass takes a millisecond. Use a `Record` instead."""
    script = (
        "import sys, dataclasses, pyconsul_agent.app.process, pyconsul_agent.server.node; "
        "ours = [module for name, module in sys.modules.items() if name.startswith('pyconsul_agent')]; "
        "classes = {value for module in ours for value in vars(module).values() if isinstance(value, type)}; "
        "print(sum(map(dataclasses.is_dataclass, classes)))"
    )
    stdout = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert int(stdout) <= 5


@pytest.mark.gate
@pytest.mark.usefixtures("without_coverage")
def test_client_agent_imports_no_server_modules():
    of_servers = {"sqlite3", "pyconsul_agent.raft", "pyconsul_agent.state", "pyconsul_agent.server.node"}
    assert modules_imported_by("pyconsul_agent.app.process", of_servers) == []


@pytest.mark.gate
def test_plain_start_imports_no_enrollment_modules():
    names = ("config.enrolled", "structs.enrollment", "ops.cluster.enrollment", "wire.join_token")
    modules = "pyconsul_agent.cli.commands.agent, pyconsul_agent.app.process, pyconsul_agent.server.node"
    assert modules_imported_by(modules, {f"pyconsul_agent.{name}" for name in names}) == []


@pytest.mark.gate
def test_plain_start_imports_no_rarely_used_modules():
    rarely_used = {"pyconsul_agent.agent.outgoing.socks", "pyconsul_agent.config.templates"}
    assert modules_imported_by("pyconsul_agent.cli.commands.agent, pyconsul_agent.app.process", rarely_used) == []


@pytest.mark.gate
def test_entry_point_does_not_build_the_table_of_versions():
    assert modules_imported_by("pyconsul_agent.__main__", {"pyconsul_agent.version"}) == []


def modules_imported_by(modules, candidates):
    script = f"import sys, {modules}; print(*(set(sys.argv[1:]) & set(sys.modules)))"
    command = [sys.executable, "-c", script, *candidates]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
