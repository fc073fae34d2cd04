"""System metadata, and commands that appear only in the Raft log."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.requests import WriteRequest


class SystemMetadataEntry(GoStruct):
    """A key and value that servers keep about the cluster itself, such as an enabled feature."""

    key: str = wire("Key", default="")
    value: str = wire("Value", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class SystemMetadataRequest(WriteRequest):
    """The Raft command that sets or deletes a `SystemMetadataEntry`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    entry: SystemMetadataEntry | None = wire("Entry", default=None)


class TombstoneRequest(WriteRequest):
    """The Raft command that reaps the tombstones up to `reap_index`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    reap_index: int = wire("ReapIndex", default=0)
