"""Shared setup for the ACL tests."""

from tests.support.acl_cluster import rule

NODES = rule("node_prefix", "", "read")

SOME_ID = "11111111-2222-4333-8444-555555555555"
WEB = {"Node": "n1", "ID": SOME_ID, "Address": "10.9.0.1", "Service": {"Service": "web", "Port": 80}}
