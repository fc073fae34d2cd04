"""A batch of coordinates that is not written causes a warning, unless planned work interrupted it."""

from unittest.mock import AsyncMock, Mock, call

import pytest

from pyconsul_agent.errors import EnqueueTimeout, LeadershipTransferInProgress, RestoredWhileCommitting
from pyconsul_agent.server.endpoints.coordinate import DIMENSIONS, Coordinates
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.requests import CoordinateUpdateRequest
from tests.support.memory_net import run


@pytest.mark.parametrize(
    ("error", "level"),
    [(RestoredWhileCommitting(), "debug"), (LeadershipTransferInProgress(), "debug"), (EnqueueTimeout(), "warn")],
    ids=["restore", "handover", "overload"],
)
def test_log_level_of_failed_batch_depends_on_its_cause(error, level):
    log = Mock()
    proposer = Mock(apply=AsyncMock(side_effect=error))
    coordinates = Coordinates(Store(), proposer, Mock(), list, log)

    async def scenario():
        await coordinates.update(CoordinateUpdateRequest(node="a", coord=VivaldiCoordinate(vec=(0.0,) * DIMENSIONS)))
        await coordinates.flush()

    run(scenario())
    assert log.method_calls == [getattr(call, level)("Batch update failed", error=str(error))]
