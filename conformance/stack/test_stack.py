"""The recipes for Nomad, Vault, Traefik and consul-template work as they are printed."""

import sys

import pytest

from conformance.stack.site import isolated
from conformance.stack.walk import programs
from tests.support.tiers import in_ci, in_full


@pytest.mark.parametrize(("version", "short"), [in_ci("", True), in_full("", False), in_full("1.22", False, id="1.22")])
def test_a_job_is_served_through_rotation_and_failover(version, short):
    programs(short=short)  # inside, nothing can be fetched
    script = f"from conformance.stack.walk import follow; follow({version!r}, short={short})"
    assert isolated([sys.executable, "-c", script]) == 0
