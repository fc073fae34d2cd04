"""The built-in proxy (docs/guides/connect-proxy.md): a separate process that uses only the agent's HTTP API.

Begin with `process`, then `running`. Its mutual TLS and relays are in `api.connect`.
"""
