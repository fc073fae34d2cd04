"""Orders the agent's unit before the applications that use it, as far as this machine's other units allow.

systemd stops units in the reverse of their start order. An application can give up its locks and registrations only
while its agent still runs.
"""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

from pyconsul_agent.cli.installer import systemd

OTHER_UNIT_DIRS = (
    "/run/systemd/system",
    "/run/systemd/generator",
    "/run/systemd/generator.late",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)


def fit_to_machine(unit: systemd.Unit) -> systemd.Unit:
    """Return the unit with each ordering that forms no cycle and hides no other unit. Raises Failure.

    systemd breaks a cycle by not starting one of its units. An operator may start the agent after Vault, for example
    to get a certificate from it.
    """
    earlier_units = {name for names in _read_start_order().values() for name in names}
    is_alias_in_cycle = not earlier_units.isdisjoint((systemd.ALIAS, systemd.UNIT))
    return dataclasses.replace(
        unit,
        before=tuple(name for name in systemd.APPLICATIONS if name not in earlier_units),
        has_alias=_is_alias_free() and not is_alias_in_cycle,
    )


def update_alias(unit_text: str) -> None:
    """Create or delete the alias's link, as the unit says. Creating it stops the agent. Raises Failure.

    If another unit names consul.service, systemd has an inactive placeholder for it. At the next reload, the saved
    state of that placeholder can overwrite the agent's. systemd would then start a second agent next to a running one.
    """
    link = _alias_link()
    is_wanted = systemd.ALIAS_LINE in unit_text.splitlines()
    if is_wanted and not os.path.lexists(link):
        systemd.stop_for_restart()
        link.symlink_to(systemd.UNIT_FILE)  # `systemctl enable` would also enable a disabled unit
    elif not is_wanted and _is_own_link(link):
        link.unlink()
    else:
        return
    systemd.run_program("systemctl", "daemon-reload")


def find_cyclic_units() -> list[str]:
    """Return the units that start directly after the agent and also before it. Raises Failure.

    That happens if a drop-in is newer than the agent's unit.
    """
    if not (systemd.SYSTEMD_RUN_DIR.is_dir() and systemd.UNIT_FILE.exists()):
        return []
    return sorted(name for name, earlier_units in _read_start_order().items() if systemd.UNIT in earlier_units)


def _read_start_order() -> dict[str, set[str]]:
    """Map the agent's unit, and each unit before it, to the services and targets that it directly starts after.

    systemd also shows orderings for units that are missing or masked. They are left out, because those never start.
    """
    order: dict[str, set[str]] = {}
    visited: set[str] = set()
    unvisited = {systemd.UNIT}
    while unvisited:
        for unit in systemd.show_units(sorted(unvisited), "Id,LoadState,After"):
            if unit["LoadState"] == "loaded" or unit["Id"] == systemd.UNIT:  # ours may be about to be installed
                order[unit["Id"]] = {name for name in unit["After"].split() if name.endswith((".service", ".target"))}
        visited |= unvisited
        unvisited = {name for names in order.values() for name in names} - visited
    return order


def _is_alias_free() -> bool:
    """Return whether Consul has no unit, mask or drop-in here. Its drop-ins would apply to the agent's unit."""
    for directory in (systemd.UNIT_FILE.parent, *OTHER_UNIT_DIRS):
        path = Path(directory, systemd.ALIAS)
        if os.path.lexists(f"{path}.d") or (os.path.lexists(path) and not _is_own_link(path)):
            return False
    return True


def _alias_link() -> Path:
    return systemd.UNIT_FILE.with_name(systemd.ALIAS)


def _is_own_link(path: Path) -> bool:
    return path.is_symlink() and path.readlink().name == systemd.UNIT
