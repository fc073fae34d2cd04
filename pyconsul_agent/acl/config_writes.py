"""The permissions for writing a config entry that depend on the stored entry. The servers and `apply` share them."""

from __future__ import annotations

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.envoy_json import require_mesh_write_for_entry, require_mesh_write_for_extensions
from pyconsul_agent.acl.refusals import allow
from pyconsul_agent.acl.visible import writes_config_name
from pyconsul_agent.structs.config_kinds import ConfigEntry, kind_of, name_of


def authorize_replacement(authorizer: Authorizer, entry: ConfigEntry, stored: ConfigEntry | None) -> None:
    """Check what a write needs in addition to the permissions of its method. Raises PermissionDenied."""
    allow(stored is None or writes_config_name(authorizer, kind_of(entry), name_of(stored)))
    require_mesh_write_for_entry(authorizer, entry, stored)
    require_mesh_write_for_extensions(authorizer, entry, stored)
