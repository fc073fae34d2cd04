"""`validate` and its old name `configtest`: validate configuration files without starting an agent."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.errors import ConfigError
lazy from pyconsul_agent.app import preflight
lazy from pyconsul_agent.config.configure import configure
lazy from pyconsul_agent.config.keys import with_key_suggestions
lazy from pyconsul_agent.config.options import Options
lazy from pyconsul_agent.config.secret_files import SecretsNeeded
lazy from pyconsul_agent.config.sources import Sources
lazy from pyconsul_agent.config.validate import ConfigWarning, start_warnings

CANNOT_START_NOTICE = (
    "The configuration is valid, but an agent cannot start with it until you provide the missing items above."
)


def collect_warnings(
    context: Context, paths: Sequence[str], config_format: str, **assumed_flags: str
) -> list[ConfigWarning]:
    """Validate a configuration and return its warnings. Raises ConfigError."""
    return validate_options(context, paths, config_format, **assumed_flags)[1]


def validate_options(
    context: Context, paths: Sequence[str], config_format: str, **assumed_flags: str
) -> tuple[Options, list[ConfigWarning]]:
    """Return the validated options and their warnings. Files override the `assumed_flags` keys. Raises ConfigError."""
    preflight.require_agent_libraries()
    env = context.make_env()
    sources = Sources(
        list_flags=assumed_flags,
        paths=tuple(paths),
        config_format=config_format,
        environ=context.environ,
        secrets_needed=SecretsNeeded.AVAILABLE,
    )
    options = configure(sources, files=env.files, interfaces=env.interfaces.addresses(), hostname=env.hostname)
    preflight.check_options(options, context.environ)
    warnings = [ConfigWarning(text) for text in start_warnings(options)]
    return options, warnings + preflight.preflight_warnings(options, env)


@contextmanager
def _fail_on_config_error() -> Iterator[None]:
    """Convert a ConfigError into a Failure. compat: Consul suggests nothing for an unknown key."""
    try:
        yield
    except ConfigError as error:
        raise Failure(f"Config validation failed: {with_key_suggestions(str(error))}") from None


def run(context: Context, paths: Sequence[str]) -> int:
    """Report whether the configuration files are valid.

    A reference to a missing path does not affect the exit code, because the path may exist on the target machine.
    """
    if not paths:
        return context.print_error("Must specify at least one config file or directory")
    defaults = {"data_dir": context.text("data-dir")} if context.text("data-dir") else {}
    with _fail_on_config_error():
        warnings = collect_warnings(context, paths, context.text("config-format"), **defaults)
    if not context.on("quiet"):
        for warning in warnings:
            context.print_error(warning.text)
        is_stopped = any(warning.prevents_start for warning in warnings)
        context.print_line(CANNOT_START_NOTICE if is_stopped else "Configuration is valid!")
    return 0


def run_configtest(context: Context, arguments: Sequence[str]) -> int:
    """Validate as Consul 0.5 does, printing nothing if the files are valid."""
    paths = [path for flag in ("config-file", "config-dir") for path in context.flag_values(flag)]
    if not paths:
        return context.print_error("Must specify config using -config-file or -config-dir")
    with _fail_on_config_error():
        collect_warnings(context, paths, "")
    return 0


VALIDATE = Command(
    "consul validate [options] FILE_OR_DIRECTORY...",
    "Validates configuration files as the agent does at startup.",
    run,
    (
        Flag("config-format", "string", "Format of all files: hcl or json. Default: detected from each file name."),
        Flag(
            "data-dir",
            "string",
            "Data directory, if no file specifies one. Used to determine whether the agent is enrolled.",
        ),
        Flag("quiet", "bool", "Print nothing if the configuration is valid."),
    ),
)
CONFIGTEST = Command(
    "consul configtest [options]",
    "Validates configuration files (the name that `validate` had before 0.8).",
    run_configtest,
    (
        Flag("config-dir", "strings", "Directory of configuration files."),
        Flag("config-file", "strings", "Configuration file."),
    ),
)
