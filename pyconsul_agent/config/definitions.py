"""Parses and validates the services and checks in configuration files, using the same structs as the API. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

from pyconsul_agent.env.platforms import IS_UNIX, needs_unix_message
from pyconsul_agent.errors import one_line
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import ServiceDefinition
from pyconsul_agent.structs.checks import LOCAL_SCRIPTS_OFF_ERROR, CheckDefinition, CheckType, check_problem, runs_code
from pyconsul_agent.structs.service_rules import (
    FaultSubject,
    definition_checks,
    definition_faults,
    service_ids,
    to_node_service,
)
from pyconsul_agent.structs.sidecars import NoSidecarPort, free_port
from pyconsul_agent.wire.expectations import new_expectation_problem
from pyconsul_agent.wire.go.mapstructure import DecodeResult, decode_file, go_kind, unwrap_single

SINGULAR_KEYS: Mapping[str, str] = {"service": "services", "check": "checks"}
"""The keys that hold a single block, and the lists that those blocks are added to."""

SHELL = "/bin/sh"
LEGACY_SCRIPTS_KEY = "old_scripts"
"""The key that carries the paths of `script` settings from a source to the options."""

ERROR_MESSAGES: Mapping[FaultSubject, str] = {
    "name": 'Failed to register service "{name}": {text}',
    "meta": "invalid meta for service {name}: {text}",
    "weights": "Invalid weight definition for service {name}: {text}",
    "socket": "service {name} {text}",
    "ports": 'service "{name}": {text}',
    "proxy": 'service "{name}": {text}',
    "sidecar": "invalid meta for the sidecar of service {name}: {text}",
    "tagged address": 'Failed to register service "{name}": {text}',
    "check": 'Failed to validate checks for service "{name}": {text}',
}
"""Consul's message for each kind of fault in a file. Faults not listed here do not prevent startup."""


# --- reading -------------------------------------------------------------------------------------------------------


def read[T](
    definition_type: type[T], path: str, value: Any, decode_result: DecodeResult, old_scripts: list[str]
) -> list[T]:
    """Read the definitions under one key.

    Errors are added to `decode_result`, and the path of each `script` to `old_scripts`.
    """
    if path in SINGULAR_KEYS:
        return [_read(definition_type, path, unwrap_single(value), decode_result, old_scripts)]
    if not isinstance(value, list):
        decode_result.errors.append(f"'{path}': source data must be an array or slice, got {go_kind(value)}")
        return []
    return [
        _read(definition_type, f"{path}[{number}]", {} if block is None else block, decode_result, old_scripts)
        for number, block in enumerate(value)
    ]


def _read[T](definition_type: type[T], path: str, block: Any, decode_result: DecodeResult, old_scripts: list[str]) -> T:
    if not isinstance(block, dict):
        return decode_file(definition_type, block, path, decode_result)
    if definition_type is CheckDefinition:
        return decode_file(definition_type, _script_to_args(block, path, old_scripts), path, decode_result)
    block = {key: _checks_with_args(key, item, path, old_scripts) for key, item in block.items()}
    definition = cast(ServiceDefinition, decode_file(definition_type, block, path, decode_result))
    if any(key.lower() == "check" and item is not None for key, item in block.items()):
        # In a file, an empty `check` is validated as a check with nothing to run. In a request body, it means no check.
        checks = (*(definition.checks or ()), definition.check)
        definition = replace(definition, check=CheckType(), checks=checks)
    return cast(T, definition)


def _checks_with_args(key: str, value: Any, path: str, old_scripts: list[str]) -> Any:
    """Return the value of a service's key, converting `script` to `args` if the key holds checks."""
    if key.lower() not in ("check", "checks"):
        return value
    key_path = f"{path}.{key.lower()}"
    value = unwrap_single(value) if key.lower() == "check" else value
    if not isinstance(value, list):
        return _script_to_args(value, key_path, old_scripts)
    return [
        _script_to_args(definition, f"{key_path}[{number}]", old_scripts) for number, definition in enumerate(value)
    ]


def _script_to_args(check: Any, path: str, old_scripts: list[str]) -> Any:
    """Convert a check's `script` (a shell command) to `args`, the form used since Consul 1.0."""
    if not isinstance(check, dict):
        return check
    keys_by_lowercase = {key.lower(): key for key in check}
    script = check.get(keys_by_lowercase.get("script"))
    if not isinstance(script, str) or "args" in keys_by_lowercase:
        return check
    old_scripts.append(f"{path}.script")
    shell = check.get(keys_by_lowercase.get("shell")) or SHELL
    return {key: item for key, item in check.items() if key != keys_by_lowercase["script"]} | {
        "args": [shell, "-c", script]
    }


# --- judging -------------------------------------------------------------------------------------------------------


def problems(services: Sequence[ServiceDefinition], checks: Sequence[CheckDefinition]) -> Iterator[str]:
    """Yield the errors in these definitions that prevent the agent from starting."""
    for number, service in enumerate(services):
        for fault in definition_faults(service):
            if fault.about in ERROR_MESSAGES:
                text = ERROR_MESSAGES[fault.about].format(name=service.name, text=one_line(fault.text))
                yield f"services[{number}]: {text}"
        sidecar = service.connect and service.connect.sidecar_service
        for problem in map(
            new_expectation_problem, (*definition_checks(service), *(definition_checks(sidecar) if sidecar else ()))
        ):
            if problem:
                yield f"services[{number}]: {ERROR_MESSAGES['check'].format(name=service.name, text=problem)}"
    for number, check in enumerate(checks):
        name = check.check_id or check.name
        if not name:
            yield f"checks[{number}]: Failed to register check '': CheckID missing"
        elif problem := check_problem(check) or new_expectation_problem(check):
            yield f"checks[{number}]: Failed to register check '{name}': Check is not valid: {problem}"


def _sidecars(services: Sequence[ServiceDefinition]) -> list[ServiceDefinition]:
    return [
        service.connect.sidecar_service for service in services if service.connect and service.connect.sidecar_service
    ]


def port_problem(services: Sequence[ServiceDefinition], ports: tuple[int, int]) -> str | None:
    """Return why a sidecar cannot be assigned any of these ports, even on an agent with no other services."""
    used_ports = {to_node_service(service).port for service in (*services, *_sidecars(services))}
    for number, service in enumerate(services):
        if not all(sidecar.port for sidecar in _sidecars([service])):
            try:
                used_ports.add(free_port(to_node_service(service), used_ports, ports))
            except NoSidecarPort as error:
                return f"services[{number}]: {error}"
    return None


def startup_warnings(
    services: Sequence[ServiceDefinition], checks: Sequence[CheckDefinition], *, scripts: bool
) -> Iterator[str]:
    """Yield problems that may prevent startup, unless flags or existing registrations resolve them."""
    known_ids = {identity for service in services for identity in service_ids(service)}
    for check in checks:
        if check.service_id and check.service_id not in known_ids:
            yield f"check '{check.check_id or check.name}': no file defines the service \"{check.service_id}\""
    all_checks = [
        *checks,
        *(check for service in (*services, *_sidecars(services)) for check in definition_checks(service)),
    ]
    if not scripts and any(map(runs_code, all_checks)):
        yield LOCAL_SCRIPTS_OFF_ERROR if IS_UNIX else needs_unix_message("a script check")
