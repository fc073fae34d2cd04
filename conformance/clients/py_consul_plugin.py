"""A pytest plugin that makes py-consul's test suite use the pyconsul image instead of the official one.

It replaces the name in the Docker call instead of retagging, so official images on the machine are not touched.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partialmethod
from typing import Any

import pytest
from docker.models.containers import Container, ContainerCollection


@pytest.fixture(scope="session", autouse=True)
def our_image() -> Iterator[None]:
    """Substitute the pyconsul image, and label the containers for this run.

    Ports are published on loopback only, because the suite enables script checks.
    """
    original = ContainerCollection.run

    def run(self: ContainerCollection, image: str, **options: Any) -> Any:
        assert image.startswith("hashicorp/consul:"), image
        options["dns"] = ["127.0.0.1"]  # no query leaves the machine
        options["ports"] = {
            container_port: ("127.0.0.1", host_port) for container_port, host_port in options["ports"].items()
        }
        return original(self, os.environ["SUITE_IMAGE"], labels=[os.environ["SUITE_LABEL"]], **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ContainerCollection, "run", run)
        # Otherwise each container leaves its volumes behind.
        patch.setattr(Container, "remove", partialmethod(Container.remove, v=True))
        yield
