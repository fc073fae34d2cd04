"""Which checks a new worker removes, under both ways in which agents number them."""

import itertools

import pytest

from pyconsul_agent.api.serving.deployment import Deployment

LAYOUTS = [(), ("",), ("a",), ("", ""), ("a", ""), ("", "a"), ("", "", ""), ("a", "", "b"), ("", "b", "")]


def deploy(directory, layout):
    checks = [{"CheckID": name} for name in layout]
    deployment = Deployment(str(directory / "lock"), {"ID": "web", "Check": {"CheckID": "alive"}, "Checks": checks})
    deployment.save()
    return deployment


def ids(layout, first):
    return {name or f"service:web:{number}" for number, name in enumerate(layout, first)}


@pytest.mark.parametrize("first", [1, 2])
def test_exactly_the_dropped_checks_are_selected(tmp_path, first):
    for number, (old, new) in enumerate(itertools.product(LAYOUTS, repeat=2)):
        directory = tmp_path / str(number)
        deploy(directory, old)
        deployment = deploy(directory, new)
        kept = ids(new, first) | {"alive", "added"}
        dropped = ids(old, first) - kept
        assert deployment.select_dropped(kept | dropped) == dropped, (old, new)
        for removed_by_another_worker in sorted(dropped):
            dropped.remove(removed_by_another_worker)
            assert deployment.select_dropped(kept | dropped) <= dropped, (old, new)


def test_next_worker_removes_what_one_that_exited_early_did_not(tmp_path):
    deploy(tmp_path, ["a", "b"])
    deploy(tmp_path, ["a"])
    assert deploy(tmp_path, ["a"]).select_dropped({"a", "b"}) == {"b"}
