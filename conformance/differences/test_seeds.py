"""Our agents beside a real Consul. `pytest conformance/differences --help` lists the options."""

from pathlib import Path

import pytest

from conformance.differences import sequences
from conformance.differences.agents import LATER
from conformance.differences.families import FAMILIES, reads_of
from conformance.differences.pair import LEADERS
from conformance.differences.search import Search
from conformance.differences.writes import Writer

pytestmark = pytest.mark.long


def test_random_sequence_matches_consul(layout, family, seed, pair_of, pytestconfig, record_property):
    """A failure lists its findings, each with the file of its sequence."""
    beside = pytestconfig.getoption("beside")
    later = beside == LATER
    pair = pair_of(layout, family in ("acl", "jwt"), FAMILIES[family].is_local, FAMILIES[family].is_peered)
    search = Search(pair, pytestconfig.getoption("shrinks"))
    findings = search.run(Writer(seed, family).sequence(later=later), reads_of(family, later=later))
    for what, count in search.counts.items():
        record_property(what, count)
    if findings:
        folder = Path(pytestconfig.getoption("findings"))
        texts = [f"{each}\n  saved as {each.save(folder, f'{family}-{seed}', layout, beside)}" for each in findings]
        pytest.fail("\n\n".join([f"--layouts {layout} --families {family} --seeds {seed}", *texts]), pytrace=False)


@pytest.mark.parametrize("name", [name for name in sequences.names() if sequences.load(name).mixed])
@pytest.mark.parametrize("leader", LEADERS)
def test_saved_sequence_causes_no_divergence(leader, name, pair_of, pytestconfig):
    """A recording cannot show how one make applies the log of the other."""
    saved = sequences.load(name)
    if pytestconfig.getoption("beside") != saved.beside:
        pytest.skip(f"the sequence is for Consul {saved.beside}")
    assert [str(each) for each in Search(pair_of(leader, saved.needs_acls), 0).run(saved.steps, saved.reads)] == []
