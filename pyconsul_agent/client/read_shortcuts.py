"""The shortcut for simple reads at a client agent, which forwards them all. Implements `agent.read_shortcuts.Reads`."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.client.router import Router
from pyconsul_agent.env.log import Log
from pyconsul_agent.runtime.rate import TokenBucket
from pyconsul_agent.runtime.rpc.pool import RPCPool
from pyconsul_agent.runtime.rpc.shared_reads import SharedReads
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.telemetry.meters import RPCMeter


class ClientReads(SharedReads):
    """`bucket` is `limits.rpc_rate`."""

    def __init__(
        self, pool: RPCPool, router: Router, bucket: TokenBucket, meter: RPCMeter, log: Log, datacenter: str
    ) -> None:
        super().__init__(pool, log, server=router.first, retries=router.retries, count=meter.own_calls)
        self.datacenter = datacenter
        self._bucket = bucket
        self._router = router

    def forwards(self, stale: bool) -> bool:
        return self._bucket.unlimited and (stale or not self._router.lacks_leader)

    def key(self, key: bytes, secret: str, stale: bool) -> None:
        return None

    def answer(self, method: Method[Any, Any], request: Any) -> None:
        return None

    def stale_stamp(self, part: str) -> None:
        return None

    def last_contact(self) -> int:
        return 0
