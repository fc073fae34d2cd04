"""`peering exported-services` lists what one peer gets."""

import json

import pytest

from tests.unit.cli.commands_support import run_command

WORDS = ["peering", "exported-services", "-token=t", "-name=shop"]


@pytest.mark.parametrize(("exported", "text"), [(["api", "db"], "api\ndb\n"), (None, "")])
def test_exports_are_listed_as_lines_or_as_json(exported, text):
    def answer(method, target, *_):
        assert (method, target) == ("GET", "/v1/peering/shop")
        return 200, {"StreamStatus": {"ExportedServices": exported}}

    assert run_command(WORDS, answer)[:3] == (0, text, "")
    assert json.loads(run_command([*WORDS, "-format=json"], answer)[1]) == (exported or [])


def test_unknown_peer_is_an_error():
    assert run_command(WORDS, lambda *_: (404, b""))[:3] == (1, "", "No peering with name shop found.\n")
