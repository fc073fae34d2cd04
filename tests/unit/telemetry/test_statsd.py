"""Metrics on their way: series, meters, and the sinks outside, which must never hold anything up."""

import asyncio

import pytest

from pyconsul_agent.app.metrics import Metrics, create_sinks
from pyconsul_agent.config.options import Telemetry
from pyconsul_agent.env.base import NoHost, serve_streams
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.telemetry.meters import LOOKUPS_MAX, HTTPMeter, RPCMeter, count_event
from pyconsul_agent.telemetry.names import DECLARED_METRICS
from pyconsul_agent.telemetry.registry import INTERVALS_KEPT, Registry
from pyconsul_agent.telemetry.statsd import QUEUE_MAX, StatsdSink, dogstatsd_renderer, statsd_line
from tests.support.raft_cluster import Recorder

HERE, SINK = "10.0.0.1", "10.0.0.2"
S = 1_000_000_000


class Wall:
    def __init__(self):
        self.ns = 1_795_385_860 * S

    def __call__(self):
        return self.ns


async def read_gauges():
    return [("raft.peers", 3.0, {})]


def registry(**options):
    wall = Wall()
    return wall, Registry(wall_ns=wall, **options)


def metric_names(rows):
    return [row["Name"] for row in rows]


# --- series --------------------------------------------------------------------------------------------------------


def test_cached_series_records_into_current_interval():
    wall, metrics = registry()
    series = metrics.counter("raft.apply")
    series.add()
    wall.ns += 10 * S
    metrics.roll()
    series.add(2)
    (row,) = metrics.display()["Counters"]
    assert (row["Name"], row["Count"], row["Sum"]) == ("consul.raft.apply", 1, 1)
    wall.ns += 10 * S
    assert metrics.display()["Counters"][0]["Sum"] == 2


def test_completed_intervals_are_bounded_and_filtered_by_start_time():
    wall, metrics = registry()
    for _ in range(20):
        metrics.count("x")
        wall.ns += 10 * S
    intervals = metrics.completed(0)
    assert len(intervals) == INTERVALS_KEPT - 1
    assert [interval.start for interval in metrics.completed(intervals[-2].start)] == [intervals[-1].start]


def test_prometheus_has_declared_metrics_and_monotonic_counters():
    wall, metrics = registry(declared=DECLARED_METRICS, retention_s=60.0)
    assert "# TYPE consul_raft_apply counter\nconsul_raft_apply 0\n" in metrics.prometheus()
    assert (
        '# TYPE consul_kvs_apply summary\nconsul_kvs_apply{quantile="0.5"} NaN\nconsul_kvs_apply{quantile="0.9"} NaN\n'
        'consul_kvs_apply{quantile="0.99"} NaN\nconsul_kvs_apply_sum 0\nconsul_kvs_apply_count 0\n'
    ) in metrics.prometheus()
    metrics.count("raft.apply", 3)
    metrics.count("odd.name-with:signs/of all")
    assert "\nconsul_raft_apply 3\n" in metrics.prometheus()
    assert "\nconsul_odd_name_with:signs_of_all 1\n" in metrics.prometheus()
    metrics.sample("kvs.apply", 2.0)
    metrics.gauge("silent", 1)
    wall.ns += 90 * S
    assert "\nconsul_raft_apply 3\n" in metrics.prometheus()
    assert "\nconsul_odd_name_with:signs_of_all 1\n" in metrics.prometheus()
    assert "\nconsul_kvs_apply_sum 2\nconsul_kvs_apply_count 1\n" in metrics.prometheus()
    assert "silent" not in metrics.prometheus()


def test_prometheus_omits_misleading_zero_gauges():
    _, metrics = registry(declared=DECLARED_METRICS, retention_s=60.0)
    assert "autopilot_healthy" not in metrics.prometheus()
    metrics.replace_gauges([("autopilot.healthy", 1, {})])
    assert "\nconsul_autopilot_healthy 1\n" in metrics.prometheus()
    metrics.replace_gauges([])
    assert "autopilot_healthy" not in metrics.prometheus()


def test_updated_filter_applies_to_later_lookups():
    _, metrics = registry()
    metrics.set_filter(["-consul.raft"])
    metrics.counter("raft.apply").add()
    metrics.gauge("raft.peers", 1)
    metrics.count("rpc.query")
    summary = metrics.display()
    assert (metric_names(summary["Counters"]), summary["Gauges"]) == (["consul.rpc.query"], [])


# --- meters --------------------------------------------------------------------------------------------------------


def test_requests_are_measured_by_route_under_both_names():
    _, metrics = registry()
    meter = HTTPMeter(metrics, node="n1")
    meter("/v1/kv/", "GET", 200, 0.002)
    meter("/v1/kv/", "BREW", 405, 0.0)
    meter("/v1/catalog/nodes", "GET", 500, 0.001)
    meter.cache_hits["/v1/kv/"] = 3
    meter.flush_cache_hits()
    summary = metrics.display()
    rows = {(row["Name"], *row["Labels"].values()): row for row in summary["Samples"]}
    assert rows["consul.api.http", "GET", "v1_kv_"]["Count"] == 4
    assert rows["consul.api.http", "GET", "v1_kv_"]["Max"] == 2
    assert ("consul.api.http", "other", "v1_kv_") in rows
    assert ("consul.http.GET.v1.kv._",) in rows
    assert metric_names(summary["Counters"]) == ["consul.client.api.catalog_nodes"], "not a success"


def test_consul_1_9_metric_names_can_be_disabled():
    _, metrics = registry()
    HTTPMeter(metrics, node="n1", uses_legacy_names=False)("/v1/kv/", "GET", 200, 0.1)
    assert metric_names(metrics.display()["Samples"]) == ["consul.api.http"]


def test_untrusted_service_labels_are_bounded():
    _, metrics = registry()
    meter = RPCMeter(metrics)
    for number in range(LOOKUPS_MAX + 50):
        meter.record_lookup("catalog.service", f"s{number}", (), uses_legacy_tag=False, found=True)
    rows = [row for row in metrics.display()["Counters"] if row["Name"] == "consul.catalog.service.query"]
    assert len(rows) == LOOKUPS_MAX + 1
    assert next(row for row in rows if row["Labels"]["service"] == "other")["Count"] == 50


def test_log_events_are_counted():
    _, metrics = registry()
    count_event(metrics, "raft_leader", {"address": "a"})
    count_event(metrics, "member_event", {"kind": "member-join"})
    count_event(metrics, "member_event", {"kind": "FAILED"})
    count_event(metrics, "synced_node", {})
    assert metric_names(metrics.display()["Counters"]) == [
        "consul.memberlist.msg.alive", "consul.raft.state.leader", "consul.serf.member.failed",
        "consul.serf.member.join",
    ]  # fmt: skip


# --- sinks ---------------------------------------------------------------------------------------------------------


def test_statsd_and_dogstatsd_lines_are_formatted_and_sanitized():
    key = ("consul.h1.api.http", (("path", "v1 kv"), ("evil", "a|b\nc,d")))
    assert statsd_line("ms", key, 1.5) == b"consul.h1.api.http.v1_kv.a_b_c,d:1.500000|ms\n"
    line = dogstatsd_renderer(("env:a",), "h1")("c", key, 2)
    assert line == b"consul.api.http:2|c|#env:a,host:h1,path:v1 kv,evil:a_b_c_d\n"
    assert dogstatsd_renderer((), "")("g", ("x", ()), 0.5) == b"x:0.5|g\n"


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (50_794_500, "50794500"), (1.8e19, "18000000000000000000"), (1234567.25, "1234567.25"),
     (1e-7, "0.0000001"), (-3.5, "-3.5")],
)  # fmt: skip
def test_dogstatsd_gets_all_digits(value, text):
    assert dogstatsd_renderer((), "")("g", ("x", ()), value) == f"x:{text}|g\n".encode()


def test_sink_follows_dns_changes_and_keeps_last_address():
    with World(seed=5) as world:
        env, names = make_env(world, world.host(HERE)), world.network.names
        received = {SINK: [], "10.0.0.3": []}

        async def main():
            sockets = [
                await make_env(world, world.host(host)).net.datagrams(
                    lambda data, _, datagrams=datagrams: datagrams.append(data), host, 8125
                )
                for host, datagrams in received.items()
            ]
            names["sink"] = [SINK]
            outlet = StatsdSink("sink:8125", statsd_line, env.net, env.resolver, Recorder())
            task = asyncio.create_task(outlet.run())

            async def sent_to(addresses, wait_s=61):
                names.pop("sink")
                names.update({"sink": addresses} if addresses else {})
                await asyncio.sleep(wait_s)
                outlet.put("c", ("x", ()), 1)
                await asyncio.sleep(1)
                names.setdefault("sink", [])
                counts = [len(datagrams) for datagrams in received.values()]
                for datagrams in received.values():
                    datagrams.clear()
                return counts

            counts = [await sent_to([SINK]), await sent_to(None), await sent_to(["10.0.0.3"])]
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            for socket in sockets:
                socket.close()
            return counts

        assert world.run(main()) == [[1, 0], [1, 0], [0, 1]]


def test_full_queue_drops_and_counts():
    outlet = StatsdSink("h:1", statsd_line, None, None, Recorder())
    for _ in range(QUEUE_MAX + 3):
        outlet.put("c", ("x", ()), 1)
    assert outlet.dropped == 3
    packets = outlet._packets()
    assert sum(packet.count(b"\n") for packet in packets) == QUEUE_MAX
    assert max(map(len, packets)) <= 1400


def test_dropped_values_are_logged_progressively_less_often():
    log = Recorder()
    sink = StatsdSink("h:1", statsd_line, None, None, log)
    for excess in (0, 3, 0, 1, 5):
        for _ in range(QUEUE_MAX + excess):
            sink.put("c", ("x", ()), 1)
        sink._packets()
    assert [(level, pairs["total"]) for level, _, pairs in log.lines] == [("warn", 3), ("warn", 9)]


@pytest.mark.parametrize("address", ["nowhere", "h:x", ""])
def test_address_without_port_is_rejected(address):
    options = Telemetry(statsd_address=address or "h:")
    with World(seed=1) as world, pytest.raises(ConfigError, match="is not host:port"):
        create_sinks(options, make_env(world, world.host(HERE)), Recorder())


def run_metrics(options, sink):
    with World(seed=3) as world:
        env, sink_env = make_env(world, world.host(HERE)), make_env(world, world.host(SINK))

        async def main():
            received = []
            close = await sink(sink_env, received)
            metrics = Metrics(options, env, Recorder(), node="n1")
            task = asyncio.create_task(metrics.run(read_gauges))
            await asyncio.sleep(1)
            metrics.registry.count("raft.apply")
            await asyncio.sleep(25)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await asyncio.sleep(1)
            await close()
            return b"".join(received), metrics.registry.display()

        return world.run(main())


def test_gauges_are_read_and_sent_to_statsd_and_dogstatsd():
    async def sink(env, received):
        sockets = [await env.net.datagrams(lambda data, _: received.append(data), SINK, port) for port in (8125, 8126)]

        async def close():
            for socket in sockets:
                socket.close()

        return close

    options = Telemetry(statsd_address=f"{SINK}:8125", dogstatsd_addr=f"{SINK}:8126", dogstatsd_tags=("a:b",))
    payload, summary = run_metrics(options, sink)
    assert b"raft.peers:3.000000|g\n" in payload
    assert b"consul.raft.apply:1.000000|c\n" in payload
    assert b"consul.raft.apply:1|c|#a:b\n" in payload
    assert any(name.endswith(".raft.peers") and name != "consul.raft.peers" for name in metric_names(summary["Gauges"]))


def test_statsite_receives_metrics_over_tcp():
    async def sink(env, received):
        async def connection(reader, writer):
            while data := await reader.read(1000):
                received.append(data)
            writer.close()

        listener = await serve_streams(env.net, connection, SINK, 8125)
        return listener.close

    payload, _ = run_metrics(Telemetry(statsite_address=f"{SINK}:8125", disable_hostname=True), sink)
    assert b"consul.raft.peers:3.000000|g\n" in payload


def test_stream_yields_completed_intervals():
    with World(seed=4) as world:
        env = make_env(world, world.host(HERE))

        async def main():
            metrics = Metrics(Telemetry(), env, Recorder(), node="n1")
            task = asyncio.create_task(metrics.run(read_gauges))
            stream = metrics.stream()
            start_times = [(await anext(stream)).start for _ in range(3)]
            await stream.aclose()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            return start_times

        first, second, third = world.run(main())
        assert (second - first, third - second) == (10, 10)


def test_descriptor_exhaustion_is_logged():
    class Full(NoHost):
        answers = iter([True, False, True])

        def can_accept_clients(self):
            return next(self.answers, True)

    with World(seed=4) as world:
        env, log = replace(make_env(world, world.host(HERE)), host=Full()), Recorder()

        async def main():
            task = asyncio.create_task(Metrics(Telemetry(), env, log, node="n1").run(read_gauges))
            await asyncio.sleep(60)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        world.run(main())
    assert log.lines == [("warn", "too many open files, refusing new clients", {})]
