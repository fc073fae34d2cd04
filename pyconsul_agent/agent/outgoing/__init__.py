"""The agent's own HTTP client, for checks, watches, identity providers and Vault.

Begin with `client`, which does the I/O. `url`, `request`, `answer` and `proxies` are pure, and follow Go's client.
"""
