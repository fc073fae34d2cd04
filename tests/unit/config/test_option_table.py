"""The table of options, key by key: each is seen to change something, or docs/reference/differences.md says why not.

*Seen* is a difference in what the parts of an agent are constructed with (`component_configs`), in what an agent holds
(`observe_agent`), or in what its process does (`observe_process`), between a configuration with the key and one
without. Keys of optional parts are seen in what those are constructed with (`optional_parts`), or in a server that
founds a cluster.
"""

import asyncio
import contextlib
import fnmatch
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.acl import own_tokens
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.agent.joining import RetryPolicy
from pyconsul_agent.app import factories, files
from pyconsul_agent.app import settings as made
from pyconsul_agent.app.compose import Agent
from pyconsul_agent.app.process import INTERRUPT, TERMINATED, _run_until_stopped, log_stream
from pyconsul_agent.config import build
from pyconsul_agent.config.sources import parse_file
from pyconsul_agent.env.daemon.systemd_notify import SystemdNotifier
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.ops.cluster.backup.factory import make_backups
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.telemetry.logging import LogStream
from pyconsul_agent.tls import issuing
from tests.sim.enrollment_support import simulate
from tests.unit.config.option_table_support import (
    IP,
    PREREQUISITES,
    ROOT,
    TABLE,
    ignored_key_patterns,
    is_listed,
    load_options,
    nest_key,
    sample_value,
)

KEYS_OF_CONSUL = (ROOT / "conformance/golden/config/keys.txt").read_text().split()


# --- values ---------------------------------------------------------------------------------------------------------


# --- what is looked at ----------------------------------------------------------------------------------------------


NO_TOKENS = OwnTokens()
UNUSED = MagicMock()


def token_secrets(state):
    return [state._tokens._secret(kind) for kind in own_tokens.KINDS]


def component_configs(options):
    """What the parts are constructed with."""
    return (
        made.server_config(options, "id"),
        made.client_config(options, "id"),
        made.tls_settings(options),
        made.grpc_tls_settings(options),
        made.certificate_request(options),
        made.node_info(options, "id"),
        made.http_rules(options),
        made.http_defaults(options, NO_TOKENS),
        made.dns_config(options, OwnTokens(made.own_secrets(options))),
        files.socket_owner(options),
        options.resolved,
    )


def metrics_settings(registry, metrics):
    """How metrics are named, filtered, kept and sent."""
    return (
        registry._prefix, registry._hostname, registry._rules, registry._filter_default, registry.retention_s,
        metrics.http._uses_legacy_names, [(outlet._host, outlet._port, outlet._stream) for outlet in metrics._sinks],
        [outlet._render("c", ("x", ()), 1.0) for outlet in metrics._sinks],
    )  # fmt: skip


def observe_agent(options):
    """What a client agent holds, where it listens, and whom it would join."""
    joins, observations = [], {}

    async def joined(join, addresses, *rest, **kwargs):
        rules = [word for word in rest if isinstance(word, RetryPolicy)]
        joins.append((addresses, rules, kwargs.get("pool")))

    async def look(env):
        logs = LogStream(write=lambda text: None, wall_ns=env.clock.wall_ns, level=0, role="client")
        agent = Agent(replace(options, server=False, bootstrap=False, bootstrap_expect=0), env, logs, lambda _: None)
        try:
            await agent.start()
            observations["listening"] = (
                agent._http.addresses,
                agent._dns.addresses,
                agent._ipc and agent._ipc.addresses,
                agent._grpc.addresses,
            )
            observations["tasks"] = sorted(task.get_name() for task in agent._tasks._tasks)
            agent._joins._options = replace(agent.options, server=True)
            await agent._joins.start(agent._tasks, agent._join_failed)
            await asyncio.sleep(0)
            state, http = agent.state, agent._http
            observations["held"] = (
                agent.node_id, http._clients.per_peer_max, http.head_bytes_max, http._handshake_timeout_s,
                http.timeouts,
                agent._registry._settings, token_secrets(state),
                state._discard_output, sorted(state.live_services()), sorted(state.live_checks()), len(agent._watches),
                agent.options.disable_remote_exec, agent._cache._table._limits, agent._registry.sidecar_ports,
                agent._registry.exposed._port_range,
                sorted((route.pattern, route.body_bytes_max or 0) for route in agent._pipeline._table.routes),
            )  # fmt: skip
            non_api_paths, metrics = agent._pipeline._fallback, agent._metrics
            ui = non_api_paths._ui
            observations["shown"] = (
                ui and (ui.content_path, ui._settings, ui._folder),
                non_api_paths._profiles is None,
            )
            observations["measured"] = metrics_settings(metrics.registry, metrics)
        finally:
            await agent.stop()

    with pytest.MonkeyPatch.context() as patch, World(seed=1) as world:
        patch.setattr("pyconsul_agent.app.joins.join_until_done", joined)
        for name in ("join_once", "join_with_own_name"):
            patch.setattr(f"pyconsul_agent.app.joins.{name}", joined)
        host = world.host(IP)
        if options.resolved.bind != IP:
            options = replace(options, resolved=replace(options.resolved, bind=IP))
        env = make_env(world, host)
        env.files.make_dirs("/etc")
        env.files.write_atomic("/etc/machine-id", b"0" * 32)
        world.run(look(env))
    return observations, joins


def observe_process(options):
    """What the process does with its log and with signals."""

    async def told(word):
        signals = asyncio.Queue()
        signals.put_nowait(word)

        async def leave():
            return None

        agent = SimpleNamespace(options=options, finished=asyncio.Event(), exit_code=7, leave=leave)
        return await _run_until_stopped(agent, signals, log_stream(options, env), SystemdNotifier({}))

    sinks = []

    class Sink:
        def __init__(self, *arguments, **kwargs):
            kwargs.pop("wall_ns", None)
            sinks.append((arguments, kwargs))

        def close(self):
            pass

    with pytest.MonkeyPatch.context() as patch, World(seed=1) as world, contextlib.ExitStack() as stack:
        env = make_env(world, world.host(IP))
        patch.setattr(files, "FileSink", Sink)
        patch.setattr(files, "SyslogSink", Sink)
        patch.setattr("pyconsul_agent.app.process._write", lambda text: None)
        logs = log_stream(options, env)
        stack.enter_context(files.log_sinks(options, SimpleNamespace(add_sink=lambda sink: None), lambda: 0))
        return logs.level, logs.format, sinks, [world.run(told(word)) for word in (INTERRUPT, TERMINATED)]


def optional_parts(options):
    """What the parts are constructed with that exist only if they are configured."""
    with pytest.MonkeyPatch.context() as patch:
        for name in (
            "pyconsul_agent.agent.checks.external.ExternalChecks",
            "pyconsul_agent.agent.containers.registration.ContainerRegistrar",
            "pyconsul_agent.app.factories.TokenFile",
            "pyconsul_agent.ops.cluster.backup.factory.Backups",
            "pyconsul_agent.ops.cluster.backup.factory.S3Bucket",
        ):
            patch.setattr(name, lambda *arguments, **kwargs: (arguments, kwargs))
        external = factories.make_external_checks(options, *[UNUSED] * 4, NO_TOKENS, UNUSED)
        return (
            external and (external[0][1], external[0][3]()),
            factories.make_container_registrar(options, UNUSED, UNUSED, NO_TOKENS, UNUSED, UNUSED) is None,
            factories.make_token_file(options, UNUSED, NO_TOKENS),
            make_backups(options, UNUSED, UNUSED),
        )


def observe_founder(flags):
    """What a server has after it founds an enrolled cluster."""

    async def scenario(site):
        server = await site.found(**flags)
        await asyncio.sleep(6)
        certificate = issuing.load_certificate(site.grant(server)["Certificate"])
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        observations["lifetime"] = certificate.not_valid_after_utc - certificate.not_valid_before_utc
        observations["names"] = names.get_values_for_type(x509.DNSName)
        observations["has_copy"] = site.files(server).exists("/ca.pem")
        observations["receivers"] = server.agent._notifications is not None
        observations["problems"] = await site.ok("GET /v1/status/problems")

    observations = {}
    simulate(scenario)
    return observations


OF_A_FOUNDER = {
    "enrollment.ca_copy": "/ca.pem",
    "enrollment.certificate_ttl": "24h",
    "enrollment.https_names": ["consul.example"],
    "notifications": [{"url": "http://10.0.0.9/hook"}],
    "heartbeat.url": "http://10.0.0.9/ping",
    "required_services": ["db"],
}


@pytest.mark.heavy
@pytest.mark.parametrize("key", OF_A_FOUNDER)
def test_init_option_affects_new_cluster(key):
    assert observe_founder(nest_key(key, OF_A_FOUNDER[key])) != observe_founder({})


def test_raft_protocol_other_than_3_is_refused():
    with pytest.raises(ConfigError, match="raft_protocol version 2 is not supported"):
        load_options({"raft_protocol": 2})


TESTED_SEPARATELY = {*OF_A_FOUNDER, "raft_protocol", "pid_file", "heartbeat.interval", "ui_config.external_url"}
"""`pid_file` needs a real process (test_dev_and_files.py), test_problems.py times the heartbeat, and
test_links.py follows `ui_config.external_url`.
"""


def outcome(look, options):
    """What is seen; that an agent refuses to start with a security option that it cannot honor is an effect too."""
    try:
        return look(options)
    except ConfigError as error:
        return str(error)


@pytest.mark.parametrize("key", [key for key in TABLE if key not in TESTED_SEPARATELY])
def test_every_key_has_effect_or_documented_reason(key):
    prerequisites = PREREQUISITES.get(key, {})
    without, with_it = load_options(prerequisites), load_options(prerequisites, nest_key(key, sample_value(key)))
    has_effect = any(
        outcome(look, without) != outcome(look, with_it)
        for look in (component_configs, optional_parts, observe_process, observe_agent)
    )
    if is_listed(key):
        assert not has_effect, (
            f"{key} has an effect: take it out of docs/reference/differences.md, 'Keys without effect'"
        )
    else:
        assert has_effect, (
            f"{key} changes nothing: read it in app/settings.py, or list it in docs/reference/differences.md"
        )


def test_docs_list_only_existing_keys():
    for pattern in ignored_key_patterns():
        assert fnmatch.filter([*TABLE, *KEYS_OF_CONSUL], pattern), f"{pattern} is no key"


@pytest.mark.parametrize("key", KEYS_OF_CONSUL)
def test_all_consul_config_keys_are_recognized(key):
    """What Consul's files may hold is no "invalid config key" here, even where it has no effect."""
    try:
        build.check(nest_key(key, sample_value(key)) if key in TABLE else nest_key(key, {}))
    except ConfigError as error:
        assert "invalid config key" not in str(error)


def test_legacy_and_foreign_keys_are_flagged():
    quiet = []
    for key in KEYS_OF_CONSUL:
        if key in TABLE or key in ("service", "check") or any(name.startswith(f"{key}.") for name in TABLE):
            continue
        with contextlib.suppress(ConfigError):
            _, warnings = build.check(nest_key(key, {}))
            if not warnings and not build.is_silently_ignored(key):
                quiet.append(key)
    assert quiet == []


# --- values that nobody should give ---------------------------------------------------------------------------------

NUMBERS = [key for key, (kind, _) in TABLE.items() if kind in ("integer", "duration", "number")]
EDGE_VALUES = {
    "integer": st.sampled_from([-(2**63), -1, 0, 1, 2**16, 2**63]),
    "number": st.sampled_from([-1.0, 0.0, 1e-300, 1e300]),
    "duration": st.sampled_from(["-1s", "0s", "1ns", "87600h", "x", ""]),
}


@pytest.mark.gate
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_unusual_numbers_parse_or_give_one_line_error(data):
    """Whatever numbers a file holds: the configuration is refused with a text, or the parts can be constructed."""
    keys = data.draw(st.lists(st.sampled_from(NUMBERS), min_size=1, max_size=3, unique=True))
    blocks = [nest_key(key, data.draw(EDGE_VALUES[TABLE[key][0]], label=key)) for key in keys]
    try:
        component_configs(load_options(*blocks))
    except ConfigError as error:
        assert str(error)


@pytest.mark.gate
@given(
    st.text(max_size=200) | st.binary(max_size=200).map(lambda raw: raw.decode("latin-1")),
    st.sampled_from(["json", "hcl"]),
)
def test_arbitrary_text_parses_or_error_names_file(text, kind):
    try:
        parse_file("some.file", text, kind)
    except ConfigError as error:
        assert str(error).startswith("failed to parse some.file: ")
