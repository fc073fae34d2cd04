"""The DNS interface against recorded answers of Consul, and its limits, on simulated links in virtual time."""

import asyncio
import random
import struct

import pytest

from conformance.dns.cases import Catalog, load, make_dns_config, register
from conformance.dns.replies import diff_reply, normalise_reply, packet, with_intended_replies
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import DialRefused, NoLeader, RPCError
from pyconsul_agent.interfaces.dns import server as server_module
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes, PreparedQueryExecuteResponse
from pyconsul_agent.wire import dns
from tests.support.loops import run_sim
from tests.unit.interfaces.dns.server_support import CLIENT, HOST, PORT, RECURSING, REPLAYED_SCENARIOS, Setup, recursive

OWN_PORT = "${a.server}"


def scenario(caller, config=None):
    """Run the decorated coroutine with a started server."""

    def wrap(work):
        async def main(world):
            async with Setup(world, caller, config or DNSConfig(node_name="golden")) as setup:
                await work(setup)

        run_sim(1, main)
        return work

    return wrap


@pytest.mark.parametrize("name", REPLAYED_SCENARIOS)
def test_replies_match_consul_recording(name):
    case = with_intended_replies(name, load(name))
    catalog, query_count = Catalog(), 0

    async def main(world):
        nonlocal query_count
        async with Setup(world, catalog, make_dns_config(case)) as setup:
            mismatches = []
            for number, step in enumerate(case["steps"]):
                if "http" in step:
                    register(catalog, step)
                    continue
                if "sleep" in step or "query." in step["dns"].get("name", "") or step.get("match"):
                    continue
                query_count += 1
                send = setup.tcp if step["dns"].get("transport") == "tcp" else setup.udp
                wait_s = 1.0 if "outcome" in step["expect"] else 40.0
                reply = await send(packet(step["dns"]), wait_s)
                actual = (
                    {"outcome": "timeout"}
                    if reply is None
                    else normalise_reply(reply, step["dns"], ports={8300: OWN_PORT})
                )
                if lines := diff_reply(step["expect"], mask_serials(actual)):
                    mismatches.append(f"step {number} {step['dns']}: " + "; ".join(lines[:6]))
            assert not mismatches, "\n".join(mismatches)

    run_sim(1, main)
    assert query_count


def mask_serials(reply):
    """Serials are the simulated time here."""
    for section in ("answer", "authority"):
        for record in reply.get(section, []):
            if record["type"] == "SOA":
                record["data"]["serial"] = "$NOW"
    return reply


class Failing:
    def __init__(self, error):
        self.error = error

    async def call(self, method, request):
        raise self.error


@pytest.mark.parametrize(
    ("error", "rcode"),
    [
        (NoLeader(), dns.SERVFAIL),
        (RPCError("rpc error making call: No path to datacenter"), dns.NXDOMAIN),
        (RPCError("rpc error making call: Permission denied"), dns.NXDOMAIN),
    ],
)
def test_catalog_errors_map_to_rcodes(error, rcode):
    @scenario(Failing(error))
    async def _(setup):
        reply = await setup.ask("web.service.consul.")
        assert reply.rcode == rcode
        assert [record.type for record in reply.authority] == ([dns.SOA] if rcode == dns.NXDOMAIN else [])
        assert reply.flags & dns.AA
        apex = await setup.ask("consul.", "NS")
        assert (apex.rcode, apex.answers) == (dns.SERVFAIL if rcode == dns.SERVFAIL else dns.NOERROR, [])


def test_reply_past_max_stale_is_refetched_from_leader():
    class Old(Catalog):
        async def call(self, method, request):
            reply = await super().call(method, request)
            return replace(reply, last_contact=duration(10.0 if request.allow_stale else 0.0))

    catalog = Old()

    @scenario(catalog, DNSConfig(max_stale_s=5.0))
    async def _(setup):
        assert (await setup.ask("golden.node.consul.")).answers
        assert [request.allow_stale for _, request in catalog.calls] == [True, False]


def test_hung_lookup_times_out_without_blocking_others():
    class Slow(Catalog):
        async def call(self, method, request):
            if getattr(request, "node", "") == "slow":
                await asyncio.Event().wait()
            return await super().call(method, request)

    @scenario(Slow())
    async def _(setup):
        loop = asyncio.get_running_loop()
        slow = asyncio.ensure_future(setup.ask("slow.node.consul."))
        await asyncio.sleep(0.1)
        before = loop.time()
        assert (await setup.ask("golden.node.consul.")).answers
        assert loop.time() - before < 1
        assert (await slow).rcode == dns.SERVFAIL


def test_excess_concurrent_queries_get_servfail(monkeypatch):
    monkeypatch.setattr(server_module, "QUERIES_MAX", 2)

    class Stuck:
        async def call(self, method, request):
            await asyncio.Event().wait()

    @scenario(Stuck())
    async def _(setup):
        stuck = [asyncio.ensure_future(setup.ask("x.node.consul.")) for _ in range(2)]
        await asyncio.sleep(1)
        loop = asyncio.get_running_loop()
        before = loop.time()
        assert (await setup.ask("x.node.consul.")).rcode == dns.SERVFAIL
        assert loop.time() - before < 1
        for task in stuck:
            task.cancel()
        await asyncio.gather(*stuck, return_exceptions=True)


def test_tcp_timeouts_are_2s_initial_and_8s_idle():
    @scenario(Catalog())
    async def _(setup):
        loop = asyncio.get_running_loop()
        reader, writer = await open_stream(setup.client, HOST, PORT)
        started_at = loop.time()
        assert await reader.read() == b""
        assert 1.9 < loop.time() - started_at < 2.2
        writer.close()

        reader, writer = await open_stream(setup.client, HOST, PORT)
        query = packet({"name": "golden.node.consul."})
        writer.write(len(query).to_bytes(2, "big") + query)
        await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        started_at = loop.time()
        assert await reader.read() == b""
        assert 7.9 < loop.time() - started_at < 8.2
        writer.close()


def test_tcp_queries_are_served_in_order():
    @scenario(Catalog())
    async def _(setup):
        reader, writer = await open_stream(setup.client, HOST, PORT)
        for number in range(300):
            query = packet({"name": "golden.node.consul."}, number)
            writer.write(len(query).to_bytes(2, "big") + query)
        data = await reader.read(-1)
        ids, offset = [], 0
        while offset < len(data):
            size = int.from_bytes(data[offset : offset + 2], "big")
            ids.append(int.from_bytes(data[offset + 2 : offset + 4], "big"))
            offset += 2 + size
        assert ids == list(range(300))
        writer.close()


def test_tcp_connections_are_limited_to_100_per_address():
    @scenario(Catalog())
    async def _(setup):
        idle = [await open_stream(setup.client, HOST, PORT) for _ in range(100)]
        rejected_reader, writer = await open_stream(setup.client, HOST, PORT)
        started_at = asyncio.get_running_loop().time()
        assert await rejected_reader.read() == b""
        assert asyncio.get_running_loop().time() - started_at < 1
        writer.close()
        assert (await setup.ask("golden.node.consul.")).answers
        for _, writer in idle:
            writer.close()
        await asyncio.sleep(1)
        assert await setup.tcp(packet({"name": "golden.node.consul."}))


def test_stop_closes_connections_and_cancels_queries_immediately():
    class Stuck:
        async def call(self, method, request):
            await asyncio.Event().wait()

    async def main(world):
        setup = Setup(world, Stuck(), DNSConfig())
        await setup.server.start([(HOST, PORT)])
        reader, writer = await open_stream(setup.client, HOST, PORT)
        query = packet({"name": "x.node.consul."})
        writer.write(len(query).to_bytes(2, "big") + query)
        pending_query = asyncio.ensure_future(setup.udp(query, 3.0))
        await asyncio.sleep(0.5)
        await setup.server.stop()
        assert await reader.read() == b""
        assert await pending_query is None
        writer.close()
        with pytest.raises(DialRefused):
            await open_stream(setup.client, HOST, PORT)

    run_sim(1, main)


def test_overlong_label_fails_only_its_node():
    catalog = Catalog()
    catalog.register({"Node": "n", "Address": "h" * 64, "Service": {"Service": "web", "Address": "10.1.1.1"}})

    @scenario(catalog)
    async def _(setup):
        assert (await setup.ask("n.node.consul.")).rcode == dns.SERVFAIL
        assert (await setup.ask("web.service.consul.", "SRV")).answers


def test_prepared_query_lookup_sends_source_and_uses_query_ttl():
    catalog = Catalog()
    catalog.register({"Node": "n1", "Address": "10.3.0.1", "Service": {"Service": "web", "Port": 1}})
    requests = []

    class Querying:
        async def call(self, method, request):
            assert method is methods.PREPARED_QUERY_EXECUTE
            requests.append(request)
            if request.query_id_or_name != "find.it":
                raise RPCError("rpc error making call: Query not found")
            row = CheckServiceNode(node=catalog.nodes["n1"], service=catalog.services["n1", "web"])
            response = PreparedQueryExecuteResponse(service="web", nodes=(row,), datacenter="dc2")
            return replace(response, dns=replace(response.dns, ttl="1m5s"))

    @scenario(Querying(), DNSConfig(node_name="me", service_ttl_s={"*": 3}))
    async def _(setup):
        reply = await setup.ask(
            "find.it.query.consul.", "SRV", edns={"udp_size": 4096, "ecs": {"address": "192.0.2.0", "source": 24}}
        )
        (answer,) = reply.answers
        assert (answer.ttl, answer.data[1]) == (65, "n1.node.dc2.consul.")
        (opt,) = [record for record in reply.additional if record.type == dns.OPT]
        assert opt.data[0][:8] == struct.pack("!HHHBB", 8, 7, 1, 24, 24)
        assert (requests[0].source.ip, requests[0].agent.node) == ("192.0.2.0", "me")
        assert (await setup.ask("other.query.consul.")).rcode == dns.NXDOMAIN
        assert requests[1].source.ip == CLIENT


def test_instances_are_shuffled():
    catalog = Catalog()
    for number in range(6):
        catalog.register({"Node": f"n{number}", "Address": f"10.3.0.{number}", "Service": {"Service": "web"}})

    @scenario(catalog, DNSConfig(udp_answer_limit=1))
    async def _(setup):
        first = {(await setup.ask("web.service.consul.")).answers[0].data for _ in range(100)}
        assert len(first) == 6


def test_ptr_records_use_node_ttl():
    catalog = Catalog()
    catalog.register({"Node": "n", "Address": "10.7.0.1", "Service": {"Service": "web", "Address": "10.7.0.2"}})

    @scenario(catalog, DNSConfig(node_ttl_s=9))
    async def _(setup):
        for name, target in (("1.0.7.10", "n.node.dc1.consul."), ("2.0.7.10", "web.service.dc1.consul.")):
            (record,) = (await setup.ask(f"{name}.in-addr.arpa.", "PTR")).answers
            assert (record.ttl, record.data) == (9, (target,))


# --- recursion --------------------------------------------------------------------------------------------------


def test_external_queries_use_fresh_ports_and_random_ids():
    async def work(setup, upstream):
        for number in range(50):
            reply = dns.parse_message(await setup.udp(packet({"name": "www.Example.com."}, number)))
            assert (reply.id, reply.flags & dns.AA) == (number, 0)
            assert reply.answers[0].data == (b"\xc0\x00\x02\x01",)
        assert len({query.id for query, _ in upstream.seen}) > 45
        assert len({from_ for _, from_ in upstream.seen}) == 50

    recursive(work)


def test_forged_replies_are_ignored():
    def mangle(reply):
        return [
            replace(reply, id=reply.id ^ 1, answers=[]),
            replace(reply, question=("other.example.com.", 1, 1), answers=[]),
            replace(reply, flags=reply.flags & ~dns.QR, answers=[]),
            reply,
        ]

    async def work(setup, upstream):
        assert (await setup.ask("www.example.com.")).answers

    recursive(work, mangle=mangle)


@pytest.mark.parametrize(
    "options",
    [
        {"rcode": dns.REFUSED},
        {"rcode": dns.REFUSED, "mangle": lambda reply: [replace(reply, question=None, answers=[])]},
        {"mangle": lambda reply: []},
        {"mangle": lambda reply: [dns.pack(reply)[:-1]]},
        {"mangle": lambda reply: [replace(reply, answers=reply.answers * 60)]},
    ],
    ids=["refused", "refused without the question", "silent", "broken", "over the announced size"],
)
def test_unusable_recursor_gives_servfail(options):
    async def work(setup, upstream):
        reply = await setup.ask("www.example.com.", edns={"udp_size": 600})
        assert (reply.rcode, reply.flags & (dns.AA | dns.RA)) == (dns.SERVFAIL, dns.RA)
        assert reply.additional[0].cls == 600

    recursive(work, **options)


@pytest.mark.parametrize("rcode", [1, dns.SERVFAIL, dns.NOTIMP, dns.REFUSED])
def test_error_without_question_section_tries_next_recursor(rcode):
    async def work(setup, upstream):
        started_at = asyncio.get_running_loop().time()
        assert (await setup.ask("www.example.com.")).rcode == dns.SERVFAIL
        assert asyncio.get_running_loop().time() - started_at < 0.5

    recursive(work, rcode=rcode, mangle=lambda reply: [replace(reply, question=None, answers=[])])


@pytest.mark.parametrize("rcode", [dns.NOERROR, dns.NXDOMAIN])
def test_answer_without_question_section_is_ignored(rcode):
    def mangle(reply):
        return [replace(reply, question=None, answers=[], flags=dns.QR | rcode), reply]

    async def work(setup, upstream):
        assert (await setup.ask("www.example.com.")).answers

    recursive(work, mangle=mangle)


def test_service_hostnames_are_resolved_with_original_ttl():
    catalog = Catalog()
    catalog.register(
        {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "ext", "Port": 1, "Address": "www.example.com"}}
    )

    async def work(setup, upstream):
        reply = await setup.ask("ext.service.consul.")
        assert [(r.name, r.type, r.ttl) for r in reply.answers] == [
            ("ext.service.consul.", dns.CNAME, 7),
            ("www.example.com.", dns.A, 60),
        ]
        (query, _) = upstream.seen[0]
        assert (query.flags, query.type, query.edns) == (dns.RD, dns.A, None)

    recursive(work, replace(RECURSING, service_ttl_s={"*": 7}), catalog)


@pytest.mark.parametrize("transport", ["udp", "tcp"])
def test_cname_loop_stops_after_four_records(transport):
    catalog = Catalog()
    catalog.register({"Node": "a", "Address": "b.node.consul"})
    catalog.register({"Node": "b", "Address": "a.node.consul"})

    @scenario(catalog)
    async def _(setup):
        query = packet({"name": "a.node.consul.", "edns": {"udp_size": 4096}})
        reply = dns.parse_message(await getattr(setup, transport)(query))
        assert [record.type for record in reply.answers] == [dns.CNAME] * 4


def test_reload_enables_recursion():
    async def work(setup, upstream):
        assert (await setup.ask("www.example.com.")).rcode == dns.REFUSED
        setup.server.reload(RECURSING)
        assert (await setup.ask("www.example.com.")).answers

    recursive(work, DNSConfig())


def test_server_survives_random_datagrams():
    @scenario(Catalog())
    async def _(setup):
        draw = random.Random(5)
        valid_query = packet({"name": "golden.node.consul.", "edns": {"udp_size": 4096}})
        for _ in range(200):
            data = bytearray(valid_query if draw.random() < 0.7 else draw.randbytes(40))
            data[draw.randrange(len(data))] = draw.randrange(256)
            await setup.udp(bytes(data), 0.1)
        assert (await setup.ask("golden.node.consul.")).answers
        assert not setup.log.messages("error")


def test_unhealthy_and_incomplete_instances_are_omitted():
    class Odd(Catalog):
        async def call(self, method, request):
            return IndexedCheckServiceNodes(nodes=(CheckServiceNode(),))

    @scenario(Odd())
    async def _(setup):
        assert (await setup.ask("web.service.consul.")).rcode == dns.NXDOMAIN
