"""A secondary datacenter reaches the primary's entries even where no order of the plain differences is valid."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.config_order import DELETE, entries_by_key, plan_indirect_writes
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.slices import run_steps


def entry(kind, name, **fields):
    return validate_entry(decode_entry({"Kind": kind, "Name": name, **fields}))


def gateway(protocol):
    listener = {"Port": 80, "Protocol": protocol, "Services": [{"Name": "web"}]}
    return [entry("service-defaults", "web", Protocol=protocol), entry("ingress-gateway", "in", Listeners=[listener])]


def split(protocol):
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
    return [
        *(entry("service-defaults", name, Protocol=protocol) for name in "ab"),
        entry("service-splitter", "a", Splits=[{"Weight": 100, "Service": "b"}]),
        entry("service-intentions", "a", Sources=[{"Name": "x", "Permissions": [permission]}]),
    ]


def failover_resolver(name, other):
    failover = {"*": {"Service": other, "ServiceSubset": "v1"}}
    return entry("service-resolver", name, Subsets={"v1": {}}, Failover=failover)


UNRELATED_ENTRY = entry("service-resolver", "other", ConnectTimeout="1s")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (gateway("http"), gateway("grpc")),
        (split("http"), split("grpc")),
        ([], [failover_resolver("a", "b"), failover_resolver("b", "a")]),
        ([failover_resolver("a", "b"), failover_resolver("b", "a")], []),
        ([], [entry("service-defaults", "web", MutualTLSMode="permissive")]),
    ],
    ids=["gateway", "splitter", "circle", "circle gone", "permissive"],
)
def test_intermediate_writes_are_valid_and_skip_unrelated_entries(before, after):
    current, target, store = (
        entries_by_key([*before, UNRELATED_ENTRY]),
        entries_by_key([*after, UNRELATED_ENTRY]),
        Store(),
    )
    with store.begin(1) as txn:
        for config in current.values():
            config_entry.insert(txn, config)
    for index, (op, config) in enumerate(run_steps(plan_indirect_writes(current, target)), 2):
        assert config != UNRELATED_ENTRY and (op, entry_kind(config)) != (DELETE, "service-intentions")
        with store.begin(index) as txn:
            config_entry.delete(txn, entry_kind(config), entry_name(config)) if op == DELETE else config_entry.put(
                txn, config
            )
    assert entries_by_key(store.tables.config_entries.scan()) == target


def test_incompatible_entries_yield_no_writes():
    with pytest.raises(RPCError, match=r"upsert of ingress-gateway/in: .*does not match"):
        run_steps(
            plan_indirect_writes(
                entries_by_key(gateway("http")), entries_by_key([gateway("grpc")[0], gateway("http")[1]])
            )
        )
