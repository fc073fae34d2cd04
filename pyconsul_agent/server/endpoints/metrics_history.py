"""The `Internal.MetricsHistory` RPC endpoint, which returns the leader's metrics for the last hour.

Only the leader measures commit times.
"""

from __future__ import annotations

from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.metrics_history import MetricsHistory
from pyconsul_agent.structs.requests import DCSpecificRequest
from pyconsul_agent.telemetry.recorder import Recorder


class RecordedMetrics(RPCService):
    """Serves the metrics that this server has recorded."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    @rpc_handler(methods.INTERNAL_METRICS_HISTORY)
    async def history(self, request: DCSpecificRequest) -> MetricsHistory:
        """Return the data points that this server has recorded."""
        return self._recorder.history()
