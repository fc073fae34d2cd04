"""Three servers and two clients in containers are stopped, killed, removed, moved, paused and cut off under load.

No acknowledged write is lost; no two leaders take writes; a leader is back within 10 s each time, and within 3 s in
half of them; the catalog is equal to the running containers.
"""

import pytest

from conformance.containers.chaos import Chaos
from conformance.containers.engine import Containers
from tests.support.tiers import fresh_seeds, in_full

pytestmark = pytest.mark.docker


@pytest.mark.parametrize(("minutes", "seed"), [pytest.param(1, 1, id="short"), in_full(20, fresh_seeds(1)[0])])
def test_container_cluster_survives_random_faults(image, minutes, seed, tmp_path):
    containers = Containers(image, "pyconsul-chaos", "172.28.5", "127.28.5", servers=3, clients=2)
    chaos = Chaos(containers, seed, print)
    try:
        verdicts = chaos.run(minutes)
        chaos.keep_logs(tmp_path)
    finally:
        containers.remove()
    assert verdicts
    assert {claim: problem for claim, problem in verdicts if problem} == {}, f"the logs are in {tmp_path}"
