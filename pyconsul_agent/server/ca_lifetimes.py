"""Reads when the certificates of Connect's CA are valid, for findings and metrics."""

from __future__ import annotations

from pyconsul_agent.state.store import Store
lazy from pyconsul_agent.server.ca.certificates import intermediate_validity, key_id


def validity_periods(store: Store) -> dict[str, tuple[float, float]]:
    """Return the Unix times between which the active `root`, and an `intermediate` that signs for it, are valid."""
    root = next((root for root in store.tables.ca_roots.scan() if root.active), None)
    if root is None or root.not_after.is_zero:
        return {}
    periods: dict[str, tuple[float, float]] = {"root": (root.not_before.unix_seconds, root.not_after.unix_seconds)}
    # If the root signs directly, the list holds only its cross-signed copies, which are meant to expire.
    has_intermediate = root.intermediate_certs and key_id(root.root_cert) != root.signing_key_id
    if has_intermediate and any(validity_period := intermediate_validity(root)):
        periods["intermediate"] = validity_period
    return periods
