"""What test_later.py shares with other tests."""

from tests.unit.cli.golden_support import replay


def consul(address, *words, **env):
    return replay({"argv": ["consul", *map(str, words)], "env": env}, address)
