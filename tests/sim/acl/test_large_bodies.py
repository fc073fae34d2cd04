"""A large body is decoded only for a caller whose token exists."""

from pyconsul_agent.acl.large_requests import ANY_CALLER_JSON_VALUES_MAX
from tests.support.acl_cluster import ROOT, simulate

LARGE_INVALID_JSON = "[" + "0," * ANY_CALLER_JSON_VALUES_MAX


def test_large_body_with_an_unknown_token_is_refused_before_it_is_decoded():
    async def scenario(site):
        api = await site.server()
        status, _ = await api.said("PUT /v1/txn", LARGE_INVALID_JSON, token=ROOT)
        assert status == 400
        assert await api.said("PUT /v1/txn", LARGE_INVALID_JSON, token="unknown") == (403, "ACL not found")

    simulate(scenario)
