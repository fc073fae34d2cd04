"""The built-in proxy (docs/guides/connect-proxy.md): a program beside the agent that uses its HTTP API only."""
