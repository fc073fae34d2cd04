"""The entry point of configuration: reads, merges and validates all sources into an agent's `Options`."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.config.options import Options
from pyconsul_agent.config.origins import add_error_locations
from pyconsul_agent.config.sources import SKIPPED_FILE_MESSAGE, Sources, load
from pyconsul_agent.config.validate import validate
from pyconsul_agent.env.base import Files, InterfaceAddress
from pyconsul_agent.env.resolver import look_up
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.hostport import endpoint, split
from pyconsul_agent.primitives.record import replace
lazy from pyconsul_agent.config.enrolled import check_names_unchanged

DNS_PORT = 53


def configure(sources: Sources, *, files: Files, interfaces: Sequence[InterfaceAddress], hostname: str) -> Options:
    """Read, merge, validate and complete the configuration. Raises ConfigError with one message for the operator."""
    options = load(sources, files)
    directory = options.ui_config.dir
    if directory and not files.is_dir(directory):
        # compat: the 2015 container image had its UI in /ui, and users still pass `-ui-dir /ui`.
        options = replace(
            options,
            ui_config=replace(options.ui_config, dir="", enabled=True),
            warnings=(*options.warnings, f"ui_dir {directory} does not exist, the built-in UI is used"),
        )
    try:
        with add_error_locations(options.origins):
            valid_options = validate(options, interfaces, hostname)
            if valid_options.enrolled is not None:
                check_names_unchanged(valid_options, files)
            return replace(valid_options, recursors=tuple(map(_resolve_recursor, valid_options.recursors)))
    except ConfigError as error:
        # The missing setting may be in a file that was skipped.
        skip_warnings = [text for text in options.warnings if text.startswith(SKIPPED_FILE_MESSAGE)]
        if not skip_warnings:
            raise
        message = "\n".join([str(error).rstrip("\n"), *skip_warnings])
        raise ConfigError(message, keys=error.keys) from None


def _resolve_recursor(text: str) -> str:
    """Replace a recursor's host name with its address, as Consul does when it loads its configuration. This blocks.

    Anything else is returned unchanged, and is validated with the DNS settings.
    """
    host, port = split(text, DNS_PORT)
    is_name = any(map(str.isalpha, host)) and ":" not in host
    if not (is_name and port.isdecimal()):
        return text
    addresses, _ = look_up(host)
    return endpoint(addresses[0], int(port)) if addresses else text
