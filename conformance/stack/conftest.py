"""Fixtures for the tests of the manual's recipes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.lived_in import LivedInCluster, lived_in_cluster
from conformance.stack.machines import Lan, create_lan


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    """Provide a network with no machines yet."""
    with create_lan(tmp_path) as network:
        yield network


@pytest.fixture
def enrolled(lan: Lan) -> EnrolledCluster:
    """Provide the cluster from the production guide, with three voters and no findings."""
    cluster = EnrolledCluster(lan)
    cluster.until_well()
    return cluster


@pytest.fixture
def lived_in(lan: Lan) -> Iterator[LivedInCluster]:
    """Provide the enrolled cluster with Vault, a Nomad job and a lock holder. Use it only in the long tier."""
    with lived_in_cluster(lan) as cluster:
        yield cluster
