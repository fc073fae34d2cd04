"""Refuses to switch a machine to an older release that would lose a feature in use."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.api import command_calls
from pyconsul_agent.app.rollback import enrollment_features_in_use
from pyconsul_agent.capabilities import OLDEST_RELEASE, Capability, Release, release_supports
from pyconsul_agent.cli import systemd
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.install_outcome import operator_client
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.http_api import API, APIError
from pyconsul_agent.config.options import Options
from pyconsul_agent.config.secret_files import secret_file_keys
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.history import FROM_CONFIGURATION

NOT_FOUND = 404
RISK_BY_CAPABILITY = {
    Capability.ADMIN_ROTATION: "restore the admin.token from before `cluster rotate admin`",
    Capability.TRIMMED_REMOVALS: "accept the keys of machines that were retired or removed long ago",
    Capability.EPHEMERAL_MACHINES: "stop retiring ephemeral machines",
    Capability.KEY_EXPIRY: "make the expiring keys permanent",
    Capability.HISTORY_PREFIXES: "erase the earlier values of keys that `kv keep` lists",
    Capability.PEERING: "stop exchanging services with the cluster's peers",
}
"""What a server without each capability would do to a cluster that uses it."""


def refuse_losing_features(context: Context, options: Options, release: Release) -> None:
    """Raise Failure if this machine cannot run `release` without harm."""
    version = ".".join(map(str, release))
    if release < OLDEST_RELEASE:
        raise Failure(_refusal_message(f"release {version} cannot share a cluster with this one"))
    if (keys := secret_file_keys(options)) and not release_supports(release, Capability.SECRET_FILES):
        raise Failure(_refusal_message(f"release {version} would not start with these keys: {', '.join(keys)}"))
    if options.server and not release_supports(release, Capability.PROBLEMS):
        context.err.write(f"While a {version} server leads, missing services and machines are not reported.\n")
    missing_features = {capability for capability in RISK_BY_CAPABILITY if not release_supports(release, capability)}
    if not (options.server and missing_features):
        return
    with fail_on_error("Error: nothing was changed", ConfigError):
        in_use = enrollment_features_in_use(context.make_env().files, options.data_dir)
    in_use |= _state_features_in_use(context, options, missing_features)
    if risks := [risk for capability, risk in RISK_BY_CAPABILITY.items() if capability in missing_features & in_use]:
        raise Failure(_refusal_message(f"a {version} server would {', and '.join(risks)}"))


def _refusal_message(reason: str) -> str:
    return f"Error: nothing was changed, because {reason}. -force switches anyway"


def _state_features_in_use(
    context: Context, options: Options, missing_capabilities: set[Capability]
) -> set[Capability]:
    """Ask the running server which of these capabilities its replicated state relies on.

    A rollback is the remedy for a release that does not work, so a check that fails only prints a warning.
    """
    api = operator_client(context, options) if systemd.state().is_running else None
    in_use = set()
    for capability, is_used in _STATE_CHECKS.items():
        if capability not in missing_capabilities:
            continue
        try:
            if api is None:
                raise APIError("the service is not running")
            if is_used(api):
                in_use.add(capability)
        except APIError as error:
            if not (has_code(error, ErrorCode.UNSUPPORTED) or has_code(error, ErrorCode.PEERING_DISABLED)):
                context.err.write(
                    f"Cannot check whether the older release would {RISK_BY_CAPABILITY[capability]}: {error}\n"
                )
    return in_use


def _has_expiring_keys(api: API) -> bool:
    return bool(api.json(command_calls.key_expiries(), absent=NOT_FOUND))


def _has_kv_keep_prefixes(api: API) -> bool:
    setting = api.json(command_calls.kept_values(None), absent=NOT_FOUND)
    return bool(setting and setting["Prefixes"] and setting["Source"] != FROM_CONFIGURATION)


def _has_peerings(api: API) -> bool:
    return bool(api.json(command_calls.peerings(), absent=NOT_FOUND))


_STATE_CHECKS: dict[Capability, Callable[[API], bool]] = {
    Capability.KEY_EXPIRY: _has_expiring_keys,
    Capability.HISTORY_PREFIXES: _has_kv_keep_prefixes,
    Capability.PEERING: _has_peerings,
}
