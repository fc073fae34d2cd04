"""Writes of keys over the kept connections of an `Example`."""

from tests.support.acl_cluster import ROOT

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}


def request(key="a", value=b"0", headers=""):
    return f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(value)}\r\n{headers}\r\n".encode() + value


async def put(line, *parts):
    line.writer.write(request(*parts))
    return await line.answer()


def slow_followers(site):
    for node in site.site.cluster.servers:
        site.site.world.network.set_link(site.leader.ip, node.ip, latency_s=0.04, latency_sigma=0)
