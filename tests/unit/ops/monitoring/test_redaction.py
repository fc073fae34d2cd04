"""A token sees every finding, but only the names that it may read."""

import pytest

from pyconsul_agent.ops.monitoring.findings.ledger import FindingTracker
from pyconsul_agent.ops.monitoring.kinds import HOLD_S, KINDS
from pyconsul_agent.structs.diagnosis import ACCESSOR_IDS, NODE_NAMES, PEER_NAMES, SERVICE_NAMES, Reader
from pyconsul_agent.structs.observations import Observations, ProxyFault, ServerObservations
from pyconsul_agent.structs.peering import Peering, PeeringState

ACCESSOR = "3f9a02c1-5b0c-4c4e-9a53-6f1d2f6f7a11"
EVERYTHING = {SERVICE_NAMES, NODE_NAMES, PEER_NAMES, ACCESSOR_IDS}
REFUSALS = {'service "payroll"': f"Permission denied: token with AccessorID '{ACCESSOR}' lacks 'service:write'"}


def summaries(observed, reads_all):
    tracker = FindingTracker()
    for now in (0.0, HOLD_S):
        tracker.evaluate(Observations(node="a", **observed), now)
    reader = Reader(reads_all=reads_all, reads_node=lambda node: True, reads_keys_under=lambda prefix: True)
    return {finding.kind: finding.summary for finding in tracker.visible(reader)}


def on_server(**fields):
    return {"server": ServerObservations(**fields)}


@pytest.mark.parametrize(
    ("observed", "name", "sort"),
    [
        ({"refusals": REFUSALS}, "payroll", SERVICE_NAMES),
        ({"refusals": REFUSALS}, ACCESSOR, ACCESSOR_IDS),
        (on_server(divergence=("gateway payroll has a wildcard",)), "payroll", SERVICE_NAMES),
        (on_server(unreadable_rows=("pyconsul-missing/payroll",)), "payroll", SERVICE_NAMES),
        (on_server(unknown_peers={"bank": "The export of payroll"}), "payroll", SERVICE_NAMES),
        (on_server(peerings=(Peering(name="bank", state=PeeringState.FAILING),)), "bank", PEER_NAMES),
        (on_server(peerings=(Peering(name="bank", state=PeeringState.TERMINATED),)), "bank", PEER_NAMES),
        *(
            ({"proxy_faults": (ProxyFault(kind, "payroll-proxy", "a reason"),)}, "payroll", SERVICE_NAMES)
            for kind in KINDS
            if kind.startswith("proxy-")
        ),
    ],
)
def test_name_is_hidden_without_its_permission_but_the_finding_is_not(observed, name, sort):
    full = summaries(observed, EVERYTHING)
    limited = summaries(observed, EVERYTHING - {sort})
    assert name in str(full)
    assert name not in str(limited)
    assert limited.keys() == full.keys()


def test_kind_that_mentions_names_has_a_summary_without_them():
    assert [name for name, row in KINDS.items() if row.mentions and not row.public] == []
