"""The agent's interfaces for programs, which translate their requests into RPCs and calls of the agent.

`http` is the API and the web interface, `dns` the DNS server, `xds` Envoy's discovery service, and `ipc` the legacy
RPC.
"""
