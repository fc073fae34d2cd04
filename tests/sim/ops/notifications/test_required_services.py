"""`required_services` declares what must exist, and filters nothing."""

import asyncio

import pytest

from tests.sim.alerts_support import URL, on_one_server

FILTERED = {"url": URL, "services": ["db"]}


async def reload(office, **settings):
    office.n1.flags.update(settings)
    await office.ok(office.n1, "PUT /v1/agent/reload")


@pytest.mark.gate
def test_required_service_is_reported_next_to_other_problems():
    async def scenario(office):
        await reload(office, required_services=["db"])
        await office.register(office.n1, "web")
        await office.set(office.n1, "web", "fail")
        await office.until_sent(2)
        assert sorted(office.sent()) == [("firing", "service", "db"), ("firing", "service", "web")]
        await reload(office, required_services=[])
        await office.until_sent(3)
        assert office.sent()[2] == ("resolved", "service", "db")

    on_one_server(scenario, {})


def test_required_service_is_a_problem_without_receivers():
    async def scenario(office):
        await reload(office, required_services=["db"], heartbeat={})
        await asyncio.sleep(2)
        assert await office.problems(office.n1) == [("critical", "Service db has no instances.")]

    on_one_server(scenario)


@pytest.mark.parametrize(("receivers", "warns"), [([FILTERED], True), ([FILTERED, {"url": URL}], False), ([], False)])
def test_log_and_test_message_warn_if_every_receiver_is_filtered(receivers, warns):
    async def scenario(office):
        await reload(office, notifications=receivers)
        reply = await office.ok(office.n1, "POST /v1/operator/notifications/test")
        assert ("every receiver is filtered" in reply.get("Warning", "")) is warns
        assert any("WARN" in line and "every receiver is filtered" in line for line in office.site.log) is warns

    on_one_server(scenario)
