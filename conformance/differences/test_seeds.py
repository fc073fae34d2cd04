"""Our agents beside a real Consul. `pytest conformance/differences --help` lists the options."""

from pathlib import Path

import pytest

from conformance.differences import sequences
from conformance.differences.families import FAMILIES, family_reads
from conformance.differences.pair import LEADERS
from conformance.differences.search import Search
from conformance.differences.writes import Writer

pytestmark = pytest.mark.long


def test_random_sequence_matches_consul(layout, family, seed, pair_of, pytestconfig, record_property):
    """A failure lists its findings, each with the file of its sequence."""
    if family == "local":
        # A restarted Consul server compares its services with a half-replayed log, so a client agent restarts instead.
        pair = pair_of("clients" if layout == "apart" else layout, False, only_local=True)
    else:
        pair = pair_of(layout, family in ("acl", "jwt"), FAMILIES[family].is_local, FAMILIES[family].is_peered)
    search = Search(pair, pytestconfig.getoption("shrinks"))
    findings = search.run(Writer(seed, family).sequence(), family_reads(family))
    for label, count in search.counts.items():
        record_property(label, count)
    if findings:
        folder = Path(pytestconfig.getoption("findings"))
        texts = [f"{finding}\n  saved as {finding.save(folder, f'{family}-{seed}', layout)}" for finding in findings]
        pytest.fail("\n\n".join([f"--layouts {layout} --families {family} --seeds {seed}", *texts]), pytrace=False)


@pytest.mark.parametrize("name", [name for name in sequences.list_names() if sequences.load(name).mixed])
@pytest.mark.parametrize("leader", LEADERS)
def test_saved_sequence_causes_no_divergence(leader, name, pair_of):
    """A recording cannot show how one make applies the log of the other."""
    sequence = sequences.load(name)
    assert [
        str(finding) for finding in Search(pair_of(leader, sequence.needs_acls), 0).run(sequence.steps, sequence.reads)
    ] == []
