"""Helpers that make changes on an `acl_cluster` agent and query its journal."""

import json

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.structs.history import KINDS
from tests.support.acl_cluster import ROOT

ALL_VALUES = {"kv_prefixes": [""]}
ALL_KINDS = "&".join(f"kind={kind}" for kind in KINDS)
FOLDER = "/consul/data/raft/history"


async def present(api):
    return (await api.ok("GET /v1/changes?newest&limit=1"))["Index"]


async def get_changes(api, query="", **options):
    return (await api.ok(f"GET /v1/changes?{query}", **options))["Changes"]


async def assert_gone(api, index):
    status, text = await api.said(f"GET /v1/changes?index={index}&wait=1s")
    assert status == 410, text
    return json.loads(text)


async def instance(api, node, service, status="passing", output="", id="i"):
    check = {"CheckID": f"c-{id}", "ServiceID": id, "Status": status, "Output": output}
    body = {"Node": node, "Address": "10.9.0.1", "Service": {"ID": id, "Service": service}, "Check": check}
    await api.ok("PUT /v1/catalog/register", body)


async def fill(api, prefix, count):
    for start in range(0, count, 64):
        keys = [f"{prefix}{number:05}" for number in range(start, min(start + 64, count))]
        await api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": "dg=="}} for key in keys])


async def restart(site, api, *, power_loss=False, meanwhile=lambda: None, **flags):
    node = api.node
    if power_loss:
        node.kill(power_loss=True)
    else:
        await node.stop()
    meanwhile()
    node.flags.update(flags)
    node.start()
    await site.cluster.ready()


class Stream:
    """An event stream, read as a browser does."""

    @classmethod
    async def open(cls, site, api, query, token=ROOT, resume=""):
        self = cls()
        self._reader, self.writer = await open_stream(site.env.net, api.node.ip, HTTP_PORT)
        head = f"GET /v1/changes?{query} HTTP/1.0\r\nAccept: text/event-stream\r\nX-Consul-Token: {token}\r\n"
        self.writer.write(f"{head}Last-Event-ID: {resume}\r\n\r\n".encode())
        self.head = (await self._reader.readuntil(b"\r\n\r\n")).decode()
        self.last_id = resume
        return self

    async def event(self):
        while True:
            lines = (await self._reader.readuntil(b"\n\n")).decode().split("\n")
            fields = dict(line.split(": ", 1) for line in lines if line)
            self.last_id = fields.get("id", self.last_id)
            if "data" in fields:
                return fields.get("event", "message"), json.loads(fields["data"])


def journal_files(api):
    disk = api.node.host.disk
    return {name: disk.inode(f"{FOLDER}/{name}") for name in disk.children(FOLDER)} if disk.has_dir(FOLDER) else {}
