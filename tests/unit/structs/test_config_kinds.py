"""The table of config-entry kinds: its rows resolve, and their permissions are Consul's."""

import pytest

from pyconsul_agent.state.entry_rules import EntryRules, rules_of
from pyconsul_agent.structs.config_kinds import KINDS, Rights, entry_kind, permissions_for_kind, struct_for_kind
from pyconsul_agent.version import consul_release

RIGHTS = {
    Rights.OF_SERVICE: {"service-defaults", "service-router", "service-splitter", "service-resolver"},
    Rights.OF_INTENTIONS: {"service-intentions"},
    Rights.OF_GATEWAY: {"ingress-gateway", "terminating-gateway", "api-gateway", "bound-api-gateway"},
    Rights.OF_MESH: {
        "exported-services",
        "sameness-group",
        "http-route",
        "tcp-route",
        "inline-certificate",
        "file-system-certificate",
    },
    Rights.MESH_OR_ANY_WRITER: {"jwt-provider"},
    Rights.PUBLIC: {"mesh", "proxy-defaults"},
}


@pytest.mark.parametrize("kind", KINDS)
def test_kind_table_references_resolve(kind):
    row, entry = KINDS[kind], struct_for_kind(kind)()
    assert entry_kind(entry) == kind
    assert hasattr(entry, "kind") == row.has_kind_field
    assert all(isinstance(rules, EntryRules) for rules in rules_of(kind))
    assert bool(row.rules) == row.written_by_users
    assert not row.needs or getattr(consul_release((1, 10, 11)), row.needs) is False


def test_kind_permissions_match_consul():
    assert {kind: permissions_for_kind(kind) for kind in KINDS} == {
        kind: rights for rights, kinds in RIGHTS.items() for kind in kinds
    }
    assert permissions_for_kind("a-later-kind") is Rights.OF_MESH
