"""The built-in proxy (docs/guides/connect-proxy.md): a program beside the agent that uses its HTTP API only.

Begin with `process`, then `running`. Its mutual TLS and relays are in `api.connect`.
"""
