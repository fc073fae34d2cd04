"""The web interface learns from the leader whether messages and heartbeats arrive, and never where they go."""

import asyncio

import pytest

from tests.sim.alerts_support import HEARTBEAT_INTERVAL_S, in_office

STATUS = "GET /v1/internal/ui/notifications"
SEND_TEST = "POST /v1/operator/notifications/test"


@pytest.mark.heavy
def test_follower_reports_the_outcomes_of_the_leaders_last_requests():
    async def scenario(office):
        follower = office.servers[-1]

        async def outcomes():
            status = await office.ok(follower, STATUS)
            (receiver,) = status["Receivers"]
            assert receiver.keys() == status["Heartbeat"].keys() == {"Outcome", "AgeSeconds"}
            return receiver["Outcome"], status["Heartbeat"]["Outcome"]

        await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        assert await outcomes() == ("", "delivered")
        await office.ok(follower, SEND_TEST)
        assert await outcomes() == ("delivered", "delivered")
        for response, outcome in (("500 Internal Server Error", "failed"), ("200 OK", "delivered")):
            office.response = office.heartbeat_response = response
            await office.ok(follower, SEND_TEST)
            assert await outcomes() == (outcome, outcome)
        office.response = "500 Internal Server Error"
        await office.set(office.n4, "db", "fail")
        await asyncio.sleep(40 + HEARTBEAT_INTERVAL_S)
        assert await outcomes() == ("failed", "paused")

    in_office(scenario)
