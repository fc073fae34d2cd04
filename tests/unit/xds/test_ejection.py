"""Envoy never ejects the last mesh gateway that can carry a call."""

import pytest

from pyconsul_agent.xds.outlier_detection import for_gateways
from pyconsul_agent.xds.settings import Settings


def gateway_endpoints(healthy, unhealthy=0):
    return [{"health_status": "HEALTHY"}] * healthy + [{"health_status": "UNHEALTHY"}] * unhealthy


@pytest.mark.parametrize(("healthy", "unhealthy"), [(1, 0), (1, 2), (2, 0), (3, 0), (2, 1), (7, 5)])
def test_ejection_keeps_one_healthy_gateway_without_failover(healthy, unhealthy):
    detection = for_gateways(Settings(None), gateway_endpoints(healthy, unhealthy), can_fail_over=False)
    assert detection["max_ejection_percent"] * (healthy + unhealthy) // 100 == healthy - 1


def test_application_500_does_not_eject_by_default():
    detection = for_gateways(Settings(None), gateway_endpoints(1), can_fail_over=True)
    assert (detection["enforcing_consecutive_5xx"], detection["enforcing_consecutive_gateway_failure"]) == (0, 100)


def test_passive_health_check_overrides_defaults():
    passive = Settings({"max_failures": 2, "max_ejection_percent": 100, "base_ejection_time": "1m"})
    detection = for_gateways(passive, gateway_endpoints(1), can_fail_over=False)
    set_fields = {name: value for name, value in detection.items() if value is not None}
    assert set_fields == {"consecutive_5xx": 2, "max_ejection_percent": 100, "base_ejection_time": 60 * 10**9}
