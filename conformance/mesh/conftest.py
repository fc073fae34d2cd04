"""The fixture that the tests with several sites share."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from conformance.clients.installs import python_client
from conformance.mesh.sites import Lab


@pytest.fixture
def lab(start, net, tmp_path):
    """Provide addresses, agents and Envoys, and show the Envoys' logs after a failure."""
    envoy = os.environ.get("ENVOY") or str(Path(python_client("envoy")).with_name("envoy"))
    with ExitStack() as stack:
        mesh_lab = Lab(envoy, net, tmp_path, start, stack)
        yield mesh_lab
        mesh_lab.print_logs()
