"""The client of Consul's HTTP API, for any Consul (docs/guides/python-client.md).

An operation (`kv`, `health`, ...) builds a `calls.Call`: a request, and how to read its answer. It does no I/O. A
`caller.Caller` performs calls over one of three transports: `transports.aio`, `transports.blocking`, or an agent of
this process. Locks, watches and registrations are coroutines that wait only through their caller, so the same code
runs in an event loop and, with a blocking caller, without one. `client.Client` puts it all together.
"""
