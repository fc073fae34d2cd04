"""The matches of a service router, as Envoy gets them."""

from pyconsul_agent.structs.config_routing import ServiceRouteHTTPMatch
from pyconsul_agent.xds.outbound import _route_match


def test_route_match_is_case_sensitive_by_default():
    assert "case_sensitive" not in _route_match(ServiceRouteHTTPMatch(path_prefix="/a"))
    assert _route_match(ServiceRouteHTTPMatch(path_prefix="/a", case_insensitive=True))["case_sensitive"] is False
