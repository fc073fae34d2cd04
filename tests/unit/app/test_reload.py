"""Reading the configuration again: a whole client agent on a simulated host, with files that change."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from pyconsul_agent.agent.services.local import LocalState, NodeInfo
from pyconsul_agent.app.process import HANGUP, TERMINATED, _run_until_stopped, _Signals
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.env.daemon.systemd_notify import SystemdNotifier
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.telemetry.logging import parse_level
from pyconsul_agent.wire import ipc
from tests.unit.app.reload_support import BASE, IP, http, make_config, run


def test_reload_replaces_definitions_and_keeps_unchanged_status():
    async def scenario(harness):
        state, registry = harness.agent.state, harness.agent._registry
        registry.update_ttl("alive", "warning", "so so")
        registry.add_service(NodeService(id="sent", service="sent"), [])
        registry.set_node_maintenance(True, "tea", "")
        harness.write(make_config(services=[{**BASE["services"][0], "port": 81}, {"name": "new"}]))
        await harness.agent.reload()
        assert set(state.live_services()) == {"web", "new", "sent"}
        assert state.service("web").port == 81
        assert state.services["old"].deleted
        assert set(state.live_checks()) == {"alive", "disk", "_node_maintenance"}
        assert (state.check("alive").status, state.check("alive").output) == ("warning", "so so")
        assert state.check("disk").status == "passing"
        assert state.check("_node_maintenance").notes == "tea"

    run(scenario)


def test_restart_only_changes_are_logged_without_values():
    async def scenario(harness):
        harness.write(
            make_config(services=[], log_level="debug", acl={"tokens": {"agent": "a"}}, tls_min_version="tls13")
        )
        await harness.agent.reload()
        assert "need a restart" not in "".join(harness.console)
        harness.write(make_config(external_checks={"enabled": True, "token": "HUSH"}))
        await harness.agent.reload()
        (warning,) = [line for line in harness.console if "need a restart" in line]
        assert ("external_checks.enabled, external_checks.token" in warning, "HUSH" in warning) == (True, False)

    run(scenario)


def test_join_route_rejects_provider():
    async def scenario(harness):
        status, _, body = await http(harness.env, "PUT", "/v1/agent/join/provider=aws%20secret_access_key=HUSH")
        assert (status, body) == (400, b"join does not accept provider=: cloud auto-join works only in retry_join")
        assert "HUSH" not in "".join(harness.console)

    run(scenario)


def test_reload_replaces_watches():
    async def scenario(harness):
        event = {"type": "event", "args": ["handler"]}
        calls = []

        async def program(arguments, stdin):
            calls.append(stdin)
            return 0, b""

        harness.env.process._host.commands["handler"] = program
        harness.write(make_config(watches=[event]))
        await harness.agent.reload()
        await asyncio.sleep(1)
        assert (len(harness.agent._watches), calls) == (1, [b"[]\n"])  # events need no servers
        harness.write(make_config())
        await harness.agent.reload()
        assert len(harness.agent._watches) == 0

    run(scenario)


@pytest.mark.gate
def test_reload_keeps_ttl_timers_and_status():
    async def scenario(harness):
        harness.agent._registry.update_ttl("alive", "passing", "fine")
        await asyncio.sleep(590)
        await harness.agent.reload()
        await asyncio.sleep(5)
        assert harness.agent.state.check("alive").status == "passing"
        await asyncio.sleep(20)
        assert harness.agent.state.check("alive").status == "critical"
        assert harness.agent.state.check("alive").output == "TTL expired (last output before timeout follows): fine"

    run(scenario)


def test_reload_applies_only_reloadable_options():
    async def scenario(harness):
        agent = harness.agent
        agent.state.node_in_sync = True
        harness.write(
            make_config(
                log_level="DEBUG",
                node_meta={"rack": "7"},
                node_name="other",
                limits={"http_max_conns_per_client": 7},
                http_config={"response_headers": {"X-New": "yes"}},
                discard_check_output=True,
                recursors=["10.0.0.53"],
                dns_config={"only_passing": True},
            )
        )
        await agent.reload()
        assert harness.logs.level == parse_level("DEBUG")
        assert agent.state.node.meta["rack"] == "7"
        assert not agent.state.node_in_sync
        assert agent.state.plan()[0].request.node_meta["rack"] == "7"
        assert agent.options.node_name == agent.state.node.name == "n1"
        assert agent._http._clients.per_peer_max == 7
        assert agent._dns._config.only_passing
        assert "10.0.0.53" in str(agent._dns._config.recursors)
        _, head, body = await http(harness.env, "GET", "/v1/agent/self")
        assert "X-New: yes" in head
        assert json.loads(body)["Meta"]["rack"] == "7"
        agent._registry.update_ttl("alive", "passing", "unkept")
        assert agent.state.check("alive").output == ""

    run(scenario)


def test_reload_toggles_ui():
    async def scenario(harness):
        assert (await http(harness.env, "GET", "/ui/"))[0] == 404
        harness.write(make_config(ui_config={"enabled": True}))
        await harness.agent.reload()
        assert (await http(harness.env, "GET", "/ui/"))[0] == 200
        harness.write(BASE)
        await harness.agent.reload()
        assert (await http(harness.env, "GET", "/ui/"))[0] == 404

    run(scenario)


SERVER = {**BASE, "server": True, "bootstrap": True, "performance": {"raft_multiplier": 1}}


def test_https_is_counted_separately_only_while_no_limit_is_set():
    async def scenario(harness):
        assert harness.agent._http.has_default_limits
        for limits, is_separate in (({"http_max_conns_per_client": 200}, False), ({"rpc_max_burst": 5}, True)):
            harness.write({**SERVER, "limits": limits})
            await harness.agent.reload()
            assert harness.agent._http.has_default_limits == is_separate

    run(scenario, SERVER)


@pytest.mark.heavy
def test_reload_applies_snapshot_and_connection_limits():
    async def scenario(harness):
        raft = harness.agent.delegate._raft._raft
        while (await http(harness.env, "GET", "/v1/status/leader"))[2] == b'""':
            await asyncio.sleep(0.1)
        for number in range(40):
            assert (await http(harness.env, "PUT", f"/v1/kv/{number}"))[0] == 200
        await asyncio.sleep(600)
        assert raft.snapshot is None
        raft_settings = {"raft_snapshot_threshold": 20, "raft_snapshot_interval": "5s", "raft_trailing_logs": 3}
        harness.write({**SERVER, **raft_settings, "limits": {"rpc_max_conns_per_client": 1}})
        await harness.agent.reload()
        await asyncio.sleep(70)
        assert raft.snapshot.index >= 40
        assert raft.snapshot.index - raft._s.log.first <= 3, "what lies behind it is gone"
        first, second = [await open_stream(harness.env.net, IP, 8300) for _ in range(2)]
        async with asyncio.timeout(1):
            with pytest.raises(ConnectionResetError):
                await second[0].read(1)
        first[1].close()
        second[1].close()
        await asyncio.sleep(1)

    run(scenario, SERVER)


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ("{", "reload.*|.*c.json"),
        (make_config(log_level="LOUD"), "LOUD|log_level|log level"),
        (make_config(recursors=["not an address"]), "recursor"),
        (make_config(services=[{"port": 1}]), "Service name missing"),
        (make_config(checks=[{"id": "x", "args": ["true"], "interval": "1s"}]), "[Ss]cript"),
        (make_config(checks=[{"id": "x", "ttl": "1s", "service_id": "nope"}]), 'ServiceID "nope" does not exist'),
        (make_config(watches=[{"type": "key", "key": "a"}]), r"watches\[0\].*Must define a watch handler"),
        (
            make_config(checks=[{"id": "x", "ttl": "1s", "http": "http://x", "interval": "1s"}]),
            "Check is not valid: Interval and TTL cannot both be specified",
        ),
    ],
)
def test_failed_reload_is_logged_and_changes_nothing(config, reason):
    async def scenario(harness):
        agent = harness.agent
        before = (dict(agent.state.live_services()), dict(agent.state.live_checks()), agent.options)
        if isinstance(config, dict):
            config.setdefault("node_meta", {"never": "seen"})
        harness.write(config)
        with pytest.raises(ConfigError, match=reason):
            await agent.reload()
        assert (agent.state.live_services(), agent.state.live_checks(), agent.options) == before
        assert "never" not in agent.state.node.meta
        assert sum("[ERROR] agent: Reload config failed: error=" in line for line in harness.console) == 1
        status, _, body = await http(harness.env, "PUT", "/v1/agent/reload")
        assert status == 500
        assert body

    run(scenario)


def test_http_reload_completes_before_response():
    async def scenario(harness):
        harness.write(make_config(services=[{"name": "new"}]))
        status, _, body = await http(harness.env, "PUT", "/v1/agent/reload")
        assert (status, body) == (200, b"")
        assert set(harness.agent.state.live_services()) == {"new"}
        assert (await http(harness.env, "GET", "/v1/agent/reload"))[0] == 405

    run(scenario)


def test_legacy_rpc_reload_runs_after_response():
    async def scenario(harness):
        harness.write(make_config(services=[{"name": "new"}]))
        reader, writer = await open_stream(harness.env.net, IP, 8400)
        writer.write(
            ipc.encode(
                ipc.RequestHeader(command="handshake", seq=1),
                ipc.Handshake(version=1),
                ipc.RequestHeader(command="reload", seq=2),
            )
        )
        await reader.readexactly(len(ipc.encode(ipc.ResponseHeader(seq=1))) * 2)
        await asyncio.sleep(1)
        assert set(harness.agent.state.live_services()) == {"new"}
        writer.write(ipc.encode(ipc.RequestHeader(command="monitor", seq=3), ipc.Monitor(log_level="INFO")))
        await asyncio.sleep(1)
        assert b"[INFO] agent.rpc: Accepted client: 10.0.0.1:" in await reader.read(65536)
        writer.close()

    run(scenario)


def test_legacy_rpc_leave_stops_agent():
    async def scenario(harness):
        reader, writer = await open_stream(harness.env.net, IP, 8400)
        requests = (ipc.RequestHeader(command="handshake", seq=1), ipc.Handshake(version=1))
        writer.write(ipc.encode(*requests, ipc.RequestHeader(command="leave", seq=2)))
        await harness.agent.finished.wait()
        await harness.agent.stop()
        answers = ipc.encode(ipc.ResponseHeader(seq=1), ipc.ResponseHeader(seq=2))
        assert await reader.read(-1) == answers
        assert harness.agent.exit_code == 0
        writer.close()

    run(scenario)


def test_sighup_reloads_without_stopping():
    async def scenario(harness):
        signals = _Signals(harness.logs.logger())
        signals.note_started(harness.agent)
        run_task = asyncio.ensure_future(
            _run_until_stopped(harness.agent, signals.stops, harness.logs, SystemdNotifier({}))
        )
        for broken in (True, False):
            harness.write("{" if broken else make_config(services=[]))
            signals.receive(HANGUP)
            signals.receive(HANGUP)
            await asyncio.sleep(1)
            assert ("web" in harness.agent.state.live_services()) is broken
        assert not run_task.done()
        harness.agent.options = SimpleNamespace(leave_on_terminate=False, skip_leave_on_interrupt=True)
        signals.receive(TERMINATED)
        assert await run_task == 1

    run(scenario)


def test_late_sync_of_removal_keeps_reregistered_service():
    node = NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {})
    state = LocalState(node, on_change=lambda: None)
    state.node_in_sync = True
    state.add_service(NodeService(id="web", service="web"))
    state.remove_service("web")
    (removal,) = state.plan()
    state.add_service(NodeService(id="web", service="web", port=1))
    state.mark_synced(removal)
    assert state.service("web").port == 1
    assert state.plan()[0].services == ("web",)


def test_reload_resyncs_only_changed_services():
    async def scenario(harness):
        state = harness.agent.state
        for entry in (*state.services.values(), *state.checks.values()):
            entry.in_sync = True
        state.node_in_sync = True
        harness.write(make_config(services=[BASE["services"][0], {"name": "old", "port": 9}]))
        await harness.agent.reload()
        assert [write.services for write in state.plan()] == [("old",)]

    run(scenario)


def test_reload_sets_the_quota_and_turns_it_off():
    async def scenario(harness):
        while (await http(harness.env, "GET", "/v1/status/leader"))[2] == b'""':
            await asyncio.sleep(0.1)
        for limit, status in ((1, 507), (-1, 200), (1, 507), (100_000, 200)):
            harness.write({**SERVER, "limits": {"state_max_bytes": limit}})
            await harness.agent.reload()
            assert (await http(harness.env, "PUT", f"/v1/kv/{limit}"))[0] == status

    run(scenario, SERVER)


def test_reload_whose_files_hang_fails_after_a_minute_and_the_next_one_works():
    async def scenario(harness):
        agent = harness.agent
        harness.write(make_config(services=[]))
        with patch.object(agent, "_reload_worker", lambda job: asyncio.Event().wait()):
            agent.request_reload()
            await asyncio.sleep(59)
            assert agent._reloader.error is None
            await asyncio.sleep(2)
        assert agent._reloader.error.startswith("timed out reading")
        assert "web" in agent.state.live_services()
        await agent.reload()
        assert (agent._reloader.error, list(agent.state.live_services())) == (None, [])

    run(scenario)


def test_reload_keeps_a_certificate_that_is_issued_while_it_reads_the_files():
    async def scenario(harness):
        agent = harness.agent
        contexts = agent._tls.now

        def load_during_a_renewal(options):
            certificate, agent._issued_certificate = agent._issued_certificate, "renewed"
            return replace(contexts, issued_lifetime_s=2.0 if certificate == "renewed" else 1.0)

        with patch.object(agent, "_load_tls_contexts", load_during_a_renewal):
            await agent.reload()
        assert agent._tls.now.issued_lifetime_s == 2.0

    run(scenario)
