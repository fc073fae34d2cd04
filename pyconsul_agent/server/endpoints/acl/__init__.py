"""The `ACL.*` RPC endpoints: tokens, policies, roles, logins and the legacy API. Begin with `shared`, then `tokens`."""
