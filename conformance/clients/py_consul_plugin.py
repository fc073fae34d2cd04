"""A pytest plugin for py-consul's suite: where that asks Docker for the official image, it gets ours.

The name is replaced in the call and not by a tag, so that official images on the machine stay as they are.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partialmethod
from typing import Any

import pytest
from docker.models.containers import Container, ContainerCollection

PRESENTED = "1.22"
"""The nearest `present_version` to each version in the suite's list."""


@pytest.fixture(scope="session", autouse=True)
def our_image() -> Iterator[None]:
    """Containers also get the label of this run, and publish on loopback only: the suite enables script checks."""
    original = ContainerCollection.run

    def run(self: ContainerCollection, image: str, **options: Any) -> Any:
        assert image.startswith("hashicorp/consul:"), image
        options["environment"] = options["environment"] | {"PYCONSUL_PRESENT_VERSION": PRESENTED}
        options["ports"] = {inside: ("127.0.0.1", outside) for inside, outside in options["ports"].items()}
        return original(self, os.environ["SUITE_IMAGE"], labels=[os.environ["SUITE_LABEL"]], **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ContainerCollection, "run", run)
        patch.setattr(Container, "remove", partialmethod(Container.remove, v=True))  # else each leaves its volumes
        yield
