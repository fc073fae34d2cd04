"""The routes of `/v1/acl/` and `/v1/agent/token/` while ACLs are on. Begin with `families`, which lists them."""
