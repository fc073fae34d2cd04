"""The cluster-wide setting for which values the journals keep. It is system metadata, which Consul preserves."""

from __future__ import annotations

import json

from pyconsul_agent.record import Record
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.state.store import Tables
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.history import FROM_CONFIGURATION, FROM_DEFAULT
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest

KEY = "pyconsul-history/kept-values"
_ROW = fold(KEY)


class Setting(Record):
    """The kept prefixes and their source, one of `structs.history.FROM_*`. `FROM_CONFIGURATION` ignores `prefixes`."""

    source: str = FROM_CONFIGURATION
    prefixes: tuple[bytes, ...] = ()

    def effective(self, config: HistoryConfig) -> Setting:
        """Return the setting in effect on a server.

        The server's configuration overrides the default, but not a setting made by an operator's command.
        """
        if self.source == FROM_CONFIGURATION or (self.source == FROM_DEFAULT and config.sets_kv_prefixes):
            return Setting(FROM_CONFIGURATION, config.kv_prefixes)
        return self

    def encode(self) -> str:
        """Encode the setting as a system metadata value."""
        return json.dumps({"Source": self.source, "Prefixes": [prefix.hex() for prefix in self.prefixes]})

    def command(self) -> SystemMetadataRequest:
        """Return the raft command that stores this setting."""
        return SystemMetadataRequest(op="upsert", entry=SystemMetadataEntry(key=KEY, value=self.encode()))


FOUNDING_DEFAULT = Setting(FROM_DEFAULT, (b"",))


def decode(text: str) -> Setting:
    """Parse a stored setting. If it is unreadable, each server's own configuration applies."""
    try:
        fields = json.loads(text)
        return Setting(str(fields["Source"]), tuple(map(bytes.fromhex, fields["Prefixes"])))
    except (ValueError, KeyError, TypeError):
        return Setting()


def stored(tables: Tables) -> SystemMetadataEntry | None:
    """Return the system metadata row that holds the setting, or None if there is none."""
    return tables.system_metadata.get(_ROW)
