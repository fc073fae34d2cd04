"""A client for the Consul HTTP API that works with Consul and pyconsul (docs/guides/python-client.md).

An operation (`kv`, `health`, ...) does no I/O. It builds a `calls.Call`, which describes a request and how to parse the
response. A `caller.Caller` performs calls over one of three transports: `transports.aio`, `transports.blocking`, or an
embedded agent. Locks, watches and registrations are coroutines that await only their caller, so the same code runs in
an event loop or, with a blocking caller, without one. `client.Client` combines these parts.
"""
