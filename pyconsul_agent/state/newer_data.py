"""Finds the stored data that a Consul release would lose, for `migrate check` and the report on divergence."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_effect import needed_features
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.versioned_fields import FEATURE_BY_FIELD, newer_acl_feature, newer_fields
from pyconsul_agent.version import ConsulRelease

NAMES_SHOWN_MAX = 8

Use = tuple[str | None, str, str]
"""The row of `ConsulRelease` that some data needs (None if no Consul has it), a description, and its owner's name."""


def lost_on(release: ConsulRelease, store: Store) -> dict[str, list[str]]:
    """Return each feature in the state that servers of a Consul release lack, with the names of what uses it."""
    names_by_feature: dict[str, dict[str, None]] = {}
    tables = store.tables
    for row, feature, name in chain(_in_acls(tables), _in_catalog(tables), _in_config_entries(tables)):
        if row is None or not getattr(release, row):
            names_by_feature.setdefault(feature, {})[name] = None
    losses = {feature: list(names) for feature, names in names_by_feature.items()}
    if store.expiries.rows:
        losses["expiring keys"] = []  # the names of keys are not for every reader of findings
    return losses


def describe(feature: str, names: list[str]) -> str:
    """Return a feature, followed by the first few names of what uses it."""
    if not names:
        return feature
    shown_names = names[:NAMES_SHOWN_MAX]
    if len(names) > NAMES_SHOWN_MAX:
        shown_names.append(f"{len(names) - NAMES_SHOWN_MAX} more")
    return f"{feature} ({', '.join(shown_names)})"


def _in_acls(tables: Tables) -> Iterator[Use]:
    for token in tables.acl_tokens.rows.values():
        if feature := newer_acl_feature(token):
            yield "templated_policies", feature, f"token {token.accessor_id}"
    for role in tables.acl_roles.rows.values():
        if feature := newer_acl_feature(role):
            yield "templated_policies", feature, f"role {role.name}"
    for rule in tables.acl_binding_rules.rows.values():
        if feature := newer_acl_feature(rule):
            yield "templated_policies", feature, f"binding rule {rule.id}"


def _in_catalog(tables: Tables) -> Iterator[Use]:
    owners = chain(
        ((node, f"node {node.node}") for node in tables.nodes.rows.values()),
        ((row.service, f"service {row.service.service}") for row in tables.services.rows.values()),
        ((check, f"check {check.check_id}") for check in tables.checks.rows.values()),
    )
    for owner, name in owners:
        for field_name in newer_fields(owner):
            yield FEATURE_BY_FIELD.get(field_name), f"the field {field_name}", name
    for query in tables.prepared_queries.rows.values():
        if query.service.failover.targets:
            yield "failover_targets", "Failover.Targets", f"prepared query {query.name or 'without a name'}"


def _in_config_entries(tables: Tables) -> Iterator[Use]:
    for entry in tables.config_entries.rows.values():
        for row, part in needed_features(entry):
            yield row, part, f"{entry_kind(entry)}/{entry_name(entry)}"
