"""Fixtures for the tests of the manual's recipes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.machines import Lan, lan_in


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    """Provide a network with no machines yet."""
    with lan_in(tmp_path) as made:
        yield made


@pytest.fixture
def enrolled(lan: Lan) -> EnrolledCluster:
    """Provide the cluster from the production guide, with three voters and no findings."""
    cluster = EnrolledCluster(lan)
    cluster.until_well()
    return cluster
