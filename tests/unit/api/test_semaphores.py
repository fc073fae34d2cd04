"""The fencing token of a semaphore."""

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client


async def test_fencing_tokens_follow_acquisition_order(consul):
    class Overtaken(Caller):
        async def send(self, method, target, body=b"", timeout_s=None):
            if "cas=" in target and not tokens:
                async with consul.client.semaphore("pool", 1) as quicker:
                    tokens.append(quicker.fencing_token)
            return await super().send(method, target, body)

    tokens = []
    async with Client(Overtaken(consul)).semaphore("pool", 1) as later_holder:
        assert later_holder.fencing_token > tokens[0]
