"""The cluster-wide setting for which values the journals keep. It is system metadata, which Consul preserves."""

from __future__ import annotations

import json

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.structs.history import FROM_CONFIGURATION, FROM_DEFAULT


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


NEW_CLUSTER_DEFAULT = Setting(FROM_DEFAULT, (b"",))


def parse(text: str) -> Setting:
    """Parse a stored setting. Raises ValueError."""
    fields = json.loads(text)
    try:
        return Setting(str(fields["Source"]), tuple(map(bytes.fromhex, fields["Prefixes"])))
    except KeyError, TypeError:
        raise ValueError("the setting lacks a valid Source or Prefixes") from None


def decode(text: str) -> Setting:
    """Parse a stored setting. If it is unreadable, each server's own configuration applies."""
    try:
        return parse(text)
    except ValueError:
        return Setting()
