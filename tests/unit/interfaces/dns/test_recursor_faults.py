"""Failing recursors are reported, and responses keep to EDNS and to the address family of the question."""

import asyncio

import pytest

from conformance.dns.cases import Catalog
from conformance.dns.replies import packet
from pyconsul_agent.interfaces.dns import recursor, server
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.recursor_health import FAILURE_THRESHOLD, FAILURE_TTL_S, RecursorHealth
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.wire import dns
from tests.support.memory_net import Recorder
from tests.unit.interfaces.dns.server_support import HOST, PORT, RECURSING, UPSTREAM, recursive

EDNS = {"udp_size": 1232}


def silence(reply):
    return []


@pytest.mark.parametrize(
    ("options", "error"), [({"mangle": silence}, "timeout"), ({"rcode": dns.REFUSED}, "the recursor refused the query")]
)
def test_failing_recursor_is_reported_until_it_responds(options, error):
    async def work(setup, upstream):
        for _ in range(FAILURE_THRESHOLD):
            assert setup.server.failing_recursors() == {}
            await setup.ask("www.example.com.")
        assert setup.server.failing_recursors() == {f"{UPSTREAM}:53": error}
        upstream.rcode, upstream.mangle = dns.NOERROR, lambda reply: [reply]
        await setup.ask("www.example.com.")
        assert setup.server.failing_recursors() == {}

    recursive(work, **options)


def test_broken_domain_does_not_mark_recursor_failed():
    async def work(setup, upstream):
        for _ in range(2 * FAILURE_THRESHOLD):
            await setup.ask("broken.example.com.")
        assert setup.server.failing_recursors() == {}

    recursive(work, rcode=dns.SERVFAIL)


def test_recursor_failure_is_logged_once_and_later_forgotten():
    now, log, recursor = [0.0], Recorder(), ("::1", 53)
    health = RecursorHealth(lambda: now[0], log)
    for _ in range(10):
        health.record_failure(recursor, "timeout")
    assert log.lines == [("warn", "recursor failed", {"recursor": "[::1]:53", "error": "timeout"})]
    assert health.failing([recursor]) == {"[::1]:53": "timeout"}
    assert health.failing([]) == {}
    now[0] = FAILURE_TTL_S
    assert health.failing([recursor]) == {}


@pytest.mark.parametrize("transport", ["udp", "tcp"])
def test_agent_as_own_recursor_gets_fast_servfail_and_is_marked_failing(transport):
    async def work(setup, upstream):
        started_at = asyncio.get_running_loop().time()
        for _ in range(FAILURE_THRESHOLD):
            reply = await getattr(setup, transport)(packet({"name": "www.example.com."}))
            assert dns.parse_message(reply).rcode == dns.SERVFAIL
        assert asyncio.get_running_loop().time() - started_at < 0.5
        assert setup.server.failing_recursors() == {f"{HOST}:{PORT}": "the recursor is this agent itself"}

    recursive(work, replace(RECURSING, recursors=((HOST, PORT),)))


@pytest.mark.parametrize(
    ("config", "question", "rcode"),
    [
        (DNSConfig(), {}, dns.REFUSED),
        (RECURSING, {}, dns.NOERROR),
        (RECURSING, {"opcode": 5}, dns.NOTIMP),
    ],
    ids=["no recursor", "a recursor without EDNS", "an update"],
)
def test_response_has_opt_record_only_if_query_does(config, question, rcode):
    async def work(setup, upstream):
        with_edns = await setup.ask("www.example.com.", edns=EDNS, **question)
        without = await setup.ask("www.example.com.", **question)
        assert (with_edns.rcode, [record.type for record in with_edns.additional]) == (rcode, [dns.OPT])
        assert (without.rcode, list(without.additional)) == (rcode, [])

    recursive(work, config)


@pytest.mark.parametrize("name", ["db.service.consul.", "alias.node.consul."])
@pytest.mark.parametrize(
    ("address", "asked", "types"),
    [
        ("10.1.1.1", "A", [dns.CNAME, dns.A]),
        ("10.1.1.1", "AAAA", [dns.CNAME]),
        ("2001:db8::1", "A", [dns.CNAME]),
        ("2001:db8::1", "AAAA", [dns.CNAME, dns.AAAA]),
    ],
)
def test_cname_target_address_is_included_only_if_it_matches_query_type(name, address, asked, types):
    catalog = Catalog()
    catalog.register({"Node": "real", "Address": address})
    catalog.register({"Node": "alias", "Address": "real.node.consul", "Service": {"Service": "db"}})

    async def work(setup, upstream):
        assert [record.type for record in (await setup.ask(name, asked)).answers] == types

    recursive(work, catalog=catalog)


def test_external_hostname_is_resolved_with_requested_type():
    catalog = Catalog()
    catalog.register({"Node": "n", "Address": "www.example.com", "Service": {"Service": "db"}})

    async def work(setup, upstream):
        assert [record.type for record in (await setup.ask("db.service.consul.", "AAAA")).answers] == [dns.CNAME]
        assert [query.type for query, _ in upstream.seen] == [dns.AAAA]

    recursive(work, catalog=catalog)


@pytest.mark.parametrize("type_", ["A", "SRV"])
@pytest.mark.parametrize("udp_size", [512, 600, 601, 602, 1232])
def test_truncated_response_keeps_opt_record_and_size_limit(type_, udp_size):
    catalog = Catalog()
    for number in range(100):
        catalog.register({"Node": f"n{number}", "Address": f"10.3.0.{number}", "Service": {"Service": "web"}})

    async def work(setup, upstream):
        subnet = {"address": "192.0.2.0", "source": 24}
        question = {"name": "web.service.consul.", "type": type_, "edns": {"udp_size": udp_size, "ecs": subnet}}
        data = await setup.udp(packet(question))
        response = dns.parse_message(data)
        assert 1 < len(response.answers) < 100 and len(data) <= udp_size
        assert [record.type for record in response.additional].count(dns.OPT) == 1

    recursive(work, catalog=catalog)


@pytest.mark.parametrize("rcode", [dns.REFUSED, dns.SERVFAIL])
def test_host_name_is_resolved_by_the_next_recursor_after_an_error(rcode):
    catalog = Catalog()
    catalog.register({"Node": "n", "Address": "www.example.com", "Service": {"Service": "db"}})
    errors = [rcode]

    def fail_once(reply):
        return [dns.Message(reply.id, dns.QR | errors.pop(), reply.question) if errors else reply]

    async def work(setup, upstream):
        assert [record.type for record in (await setup.ask("db.service.consul.")).answers] == [dns.CNAME, dns.A]

    recursive(work, replace(RECURSING, recursors=RECURSING.recursors * 2), catalog, mangle=fail_once)


@pytest.mark.parametrize("name", ["www.example.com.", "db.service.consul."])
def test_silent_recursor_leaves_room_for_discovery(monkeypatch, name):
    for module, limit in ((server, "QUERIES_MAX"), (recursor, "FORWARDS_MAX"), (recursor, "HOST_LOOKUPS_MAX")):
        monkeypatch.setattr(module, limit, getattr(module, limit) // 256)
    catalog = Catalog()
    catalog.register({"Node": "n", "Address": "www.example.com", "Service": {"Service": "db"}})
    catalog.register({"Node": "m", "Address": "10.3.0.1", "Service": {"Service": "web"}})

    async def work(setup, upstream):
        flood = asyncio.gather(*(setup.ask(name) for _ in range(20)))
        await asyncio.sleep(0.5)
        assert len((await setup.ask("web.service.consul.")).answers) == 1
        await flood

    recursive(work, catalog=catalog, mangle=lambda reply: [])
