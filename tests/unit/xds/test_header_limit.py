"""`max_request_headers_kb` in a proxy's configuration reaches each of its HTTP filters."""

import pytest

from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService
from pyconsul_agent.xds.listeners import http_filter


def limit_of(config, overrides):
    service = NodeService(proxy=ConnectProxyConfig(config=config))
    return http_filter(service, "public", "http", overrides)["typed_config"].get("max_request_headers_kb")


@pytest.mark.parametrize(
    ("proxy", "listener", "expected"), [(None, None, None), (0, None, None), (96, None, 96), (96, 128, 128)]
)
def test_listeners_own_limit_wins_over_the_proxys(proxy, listener, expected):
    assert limit_of({"max_request_headers_kb": proxy}, {"max_request_headers_kb": listener}) == expected


def test_limit_that_envoy_would_reject_is_named():
    with pytest.raises(ValueError, match="max_request_headers_kb must be a number from 0 to 8192"):
        limit_of({"max_request_headers_kb": 8193}, {})
