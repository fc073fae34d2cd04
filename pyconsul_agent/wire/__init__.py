"""Codecs between bytes and structs: one module for each protocol or file format, without I/O.

Start with `msgpack`, on which `netrpc`, `raft`, `gossip` and `serf` are built. `go` implements the formats of Go's
libraries, such as JSON and HCL.
"""
