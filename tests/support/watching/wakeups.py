"""Checks that blocked reads wake, for the reads that the tests with random writes never change."""

import ast
import asyncio

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.methods import METHODS
from tests.support.processes import ROOT

SETTLE_S = 5
"""The virtual time in which a write reaches its watchers, also through a peering. Reads block for five minutes."""


def http_read(api, path):
    """Return a function that reads a path after an index, and returns the new index and the body."""

    async def read(index):
        response = await api.ask(f"GET {path}?index={index}&wait=5m", token="", timeout_s=400)
        return int(response.headers["x-consul-index"]), response.body

    return read


def rpc_read(node, name, **fields):
    """Return a function that calls a method after an index, and returns the new index and the rest of the reply."""
    method = METHODS[name]

    async def read(index):
        reply = await node.server.call(method, method.request(min_query_index=index, **fields))
        return reply.index, replace(reply, index=0)

    return read


async def assert_wakes(*reads, by, not_by):
    """Assert that the reads stay blocked when `not_by()` writes, and return new content soon after `by()` writes."""
    old_results = [await read(0) for read in reads]
    tasks = [asyncio.ensure_future(read(index)) for read, (index, _) in zip(reads, old_results, strict=True)]
    try:
        await asyncio.sleep(SETTLE_S)
        await not_by()
        await asyncio.sleep(SETTLE_S)
        assert [task.result() for task in tasks if task.done()] == [], "these reads returned before the change"
        await by()
        await asyncio.sleep(SETTLE_S)
        for task, (old_index, old_content) in zip(tasks, old_results, strict=True):
            assert task.done(), f"the read of {old_content} is still blocked"
            index, content = task.result()
            assert index > old_index
            assert content != old_content
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def reads_without_test(tests_by_read):
    """Return the paths or methods whose test, given as `FILE::NAME`, is missing or does not wake a read of them."""

    def is_tested(read, test_id):
        file, _, name = test_id.partition("::")
        module = ast.parse((ROOT / file).read_text())
        nodes = [node for test in module.body if getattr(test, "name", "") == name for node in ast.walk(test)]
        texts = {node.value for node in nodes if isinstance(node, ast.Constant)}
        return read in texts and "assert_wakes" in {node.id for node in nodes if isinstance(node, ast.Name)}

    return [read for read, test_id in tests_by_read.items() if not is_tested(read, test_id)]
