"""Requires `mesh:write` for raw Envoy JSON in registrations and config entries.

Such configuration is sensitive because it runs with access to the proxy's private keys.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.errors import PermissionDenied
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_entry import ServiceConfigEntry
from pyconsul_agent.structs.config_kinds import ConfigEntry
from pyconsul_agent.structs.unsupported import Unsupported, json_of_proxy

SHOWN_KEY_CHARS_MAX = 64


def require_mesh_write(authorizer: Authorizer, service: NodeService, approved_services: Iterable[NodeService]) -> None:
    """Require `mesh:write` for Envoy JSON that none of the `approved_services` has.

    Raises PermissionDenied.
    """
    if authorizer.mesh_write() or not (new_settings := json_of_proxy(service.proxy)):
        return
    if new_settings := new_settings.difference(
        *(json_of_proxy(other_service.proxy) for other_service in approved_services)
    ):
        raise PermissionDenied(Unsupported.ENVOY_JSON.refusal(min(new_settings)[0][:SHOWN_KEY_CHARS_MAX]))


def require_mesh_write_for_entry(authorizer: Authorizer, entry: ConfigEntry, stored_entry: ConfigEntry | None) -> None:
    """Require `mesh:write` to add or change an upstream's Envoy JSON in service-defaults. Raises PermissionDenied."""
    if not authorizer.mesh_write() and (new_settings := _upstream_settings(entry) - _upstream_settings(stored_entry)):
        raise PermissionDenied(Unsupported.ENVOY_JSON.refusal(min(new_settings)[0]))


def require_mesh_write_for_extensions(
    authorizer: Authorizer, entry: ConfigEntry, stored_entry: ConfigEntry | None
) -> None:
    """Require `mesh:write` to add or change an Envoy extension in service-defaults. Raises PermissionDenied."""
    stored_extensions = stored_entry.envoy_extensions if isinstance(stored_entry, ServiceConfigEntry) else None
    extensions = entry.envoy_extensions if isinstance(entry, ServiceConfigEntry) else None
    if not authorizer.mesh_write() and any(
        extension not in (stored_extensions or ()) for extension in extensions or ()
    ):
        raise PermissionDenied(Unsupported.ENVOY_JSON.refusal("EnvoyExtensions"))


def _upstream_settings(entry: ConfigEntry | None) -> set[tuple[str, str, str]]:
    """Return (field, upstream, JSON) for each raw Envoy setting. Upstream defaults are listed under the name `*`."""
    upstreams = entry.upstream_config if isinstance(entry, ServiceConfigEntry) else None
    if upstreams is None:
        return set()
    configs = [
        ("*", upstreams.defaults),
        *((override.name, override) for override in upstreams.overrides or () if override),
    ]
    return {
        (field, name, text)
        for name, config in configs
        if config is not None
        for field, text in (
            ("EnvoyListenerJSON", config.envoy_listener_json),
            ("EnvoyClusterJSON", config.envoy_cluster_json),
        )
        if text
    }
