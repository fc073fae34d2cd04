"""A server begins a recovery only if the facts on which the operator decided still hold."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from pyconsul_agent.errors import RPCError, StartAgain
from pyconsul_agent.ops.cluster.recovery import service
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.recovery import BEGIN, DataCopy, RecoveryRequest, ServerReport

LOG = DataCopy(index=40)


@pytest.fixture
def request_recovery(monkeypatch):
    """A stand-in for the function that writes peers.json."""
    stand_in = Mock()
    monkeypatch.setattr(service, "request_recovery", stand_in)
    return stand_in


def begin(report, source, on_fatal):
    recovery = service.RecoveryService(Mock(), Mock(), Mock(), Mock(), tuple, on_fatal)
    recovery._build_report = AsyncMock(return_value=report)
    asyncio.run(recovery.serve(RecoveryRequest(step=BEGIN, source=source)))


def test_recovery_from_the_reported_log_restarts_the_server(request_recovery):
    restarts = []
    begin(ServerReport(log=LOG), LOG, restarts.append)
    request_recovery.assert_called_once()
    assert [type(reason) for reason in restarts] == [StartAgain]


@pytest.mark.parametrize(
    ("report", "source", "problem"),
    [
        pytest.param(ServerReport(log=LOG, has_leader=True), LOG, "has a leader again", id="a leader"),
        pytest.param(ServerReport(log=replace(LOG, index=41)), LOG, "data has changed", id="a longer log"),
        pytest.param(ServerReport(log=LOG), DataCopy(), "data has changed", id="an empty source"),
    ],
)
def test_outdated_plan_starts_no_recovery(request_recovery, report, source, problem):
    restarts = []
    with pytest.raises(RPCError, match=problem):
        begin(report, source, restarts.append)
    request_recovery.assert_not_called()
    assert restarts == []
