"""Codecs between bytes and structs: one module for each protocol or file format, without I/O.

Begin with `msgpack`, on which `netrpc`, `raft`, `gossip` and `serf` stand. `go` has the formats of Go's libraries, such
as JSON and HCL.
"""
