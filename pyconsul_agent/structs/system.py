"""System metadata, and the commands that only the log carries."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.requests import WriteRequest


class SystemMetadataEntry(GoStruct):
    """A key and value that servers keep about the cluster itself, such as a feature that is on."""

    key: str = wire("Key", default="")
    value: str = wire("Value", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class SystemMetadataRequest(WriteRequest):
    """The log's command that sets or deletes a `SystemMetadataEntry`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    entry: SystemMetadataEntry | None = wire("Entry", default=None)


class TombstoneRequest(WriteRequest):
    """The log's command that reaps the tombstones up to `reap_index`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    reap_index: int = wire("ReapIndex", default=0)
