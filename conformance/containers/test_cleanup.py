"""The cleanup of Docker objects removes what tests have created, and nothing else."""

import uuid

import pytest

from conformance.containers.engine import docker
from tests.support.docker_cleanup import exclusive_engine, remove_test_objects
from tests.support.programs import Missing

pytestmark = [pytest.mark.docker, pytest.mark.usefixtures("image")]

KINDS = ("container", "network", "volume")


@pytest.fixture
def name():
    return f"pyconsul-cleanup-{uuid.uuid4().hex[:8]}"


def existing_kinds(name):
    return tuple(kind for kind in KINDS if docker(kind, "inspect", "-f", "{{.Name}}", name, check=False))


def test_cleanup_removes_running_container_with_its_network_and_volume(image, name):
    docker("network", "create", name)
    docker("volume", "create", name)
    docker("run", "-d", "--name", name, "--network", name, "-v", f"{name}:/data", "--entrypoint=sleep", image, "600")
    assert existing_kinds(name) == KINDS
    remove_test_objects()
    assert existing_kinds(name) == ()


def test_container_has_fixed_subnet_and_no_outside_name_server(image, name):
    docker("network", "create", name)
    try:
        docker("run", "-d", "--name", name, "--network", name, "--entrypoint=sleep", image, "600")
        assert docker("exec", name, "hostname", "-i") == "172.28.7.2"
        assert docker("exec", name, "printenv", "PYCONSUL_RECURSORS") == "none"
        assert docker("inspect", "-f", "{{.HostConfig.Dns}}", name) == "[127.0.0.1]"
    finally:
        remove_test_objects()


def test_cleanup_keeps_unlabeled_container_and_volume(image, name):
    docker("create", "--name", name, "-v", f"{name}:/data", image)  # unlike `run`, this command gets no label
    try:
        remove_test_objects()
        assert existing_kinds(name) == ("container", "volume")
    finally:
        docker("rm", "-v", name)
        docker("volume", "rm", name)


def test_concurrent_run_is_refused_before_it_removes_anything(name, tmp_path):
    docker("volume", "create", name)
    with pytest.raises(Missing, match="another test run"), exclusive_engine(tmp_path):
        pass
    assert existing_kinds(name) == ("volume",)
