"""The agent's client-facing interfaces, which translate requests into RPCs and local agent calls.

`http` is the API and the web interface, `dns` is the DNS server, `xds` is Envoy's discovery service, and `ipc` is the
legacy RPC.
"""
