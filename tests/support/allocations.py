"""Typical rows, and a measurement of the memory that code keeps allocated."""

import gc
import tracemalloc
from contextlib import contextmanager

from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.kv import DirEntry


@contextmanager
def allocations():
    """Provide a function that returns the bytes that were allocated in the block, and are still in use."""

    def allocated_bytes():
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        yield allocated_bytes
    finally:
        tracemalloc.stop()


def key(number, size=40):
    return DirEntry(key=b"app/option/%d" % number, value=bytes(size), create_index=number, modify_index=number)


def service(number, tags=3):
    names = tuple(f"tag{tag}" for tag in range(tags))
    return NodeService(id=f"web-{number}", service="web", port=8000, tags=names, meta={"version": "1.2"})


def check(number):
    name = f"web-{number}"
    return HealthCheck(node="n1", check_id=name, service_id=name, service_name="web", status="passing", output="200 OK")


def instance(number):
    return CheckServiceNode(node=Node(node="n1", address="10.0.0.1"), service=service(number), checks=(check(number),))
