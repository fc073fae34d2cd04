"""Services and checks of the configuration: loaded at the start, and exchanged for others while the agent runs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.agent.registry import Registry
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.structs.base import record
from pyconsul_agent.structs.catalog import ServiceDefinition
from pyconsul_agent.structs.checks import CheckDefinition
from pyconsul_agent.structs.service_rules import checks_of, ids_of, service_of


@record
class Definitions:
    """Everything that the configuration defines; each has been judged on its own."""

    services: Sequence[ServiceDefinition]
    checks: Sequence[CheckDefinition]


@contextmanager
def _naming(what: str) -> Iterator[None]:
    """Name the definition that a ValueError is about."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(f"{what}: {error}") from None


def load(registry: Registry, definitions: Definitions) -> None:
    """Services and checks of the configuration, each with those kept from before. Raises ConfigError."""
    for number, service in enumerate(definitions.services):
        with _naming(f"services[{number}]"):
            registry.add_service(service_of(service), checks_of(service), token=service.token, from_config=True)
    registry.restore_services()
    for number, check in enumerate(definitions.checks):
        with _naming(f"checks[{number}]"):
            registry.add_check(check.check_type(), service_id=check.service_id, token=check.token, from_config=True)
    registry.restore_checks()


def examine(registry: Registry, definitions: Definitions) -> None:
    """Raise ConfigError if `load` would; change nothing."""
    for number, service in enumerate(definitions.services):
        with _naming(f"services[{number}]"):
            registry.admit_all(checks_of(service))
    known = {
        identity for service in definitions.services for identity in ids_of(service)
    } | registry.state.given_services()
    for number, check in enumerate(definitions.checks):
        with _naming(f"checks[{number}]"):
            registry.admit_all([check])
            if check.service_id and check.service_id not in known:
                raise ValueError(f'ServiceID "{check.service_id}" does not exist')


def exchange(registry: Registry, definitions: Definitions) -> None:
    """Unload everything and load it again; checks that are still there keep status and output.

    For `definitions` that have passed `examine`. The catalog sees only what has changed in the end.
    """
    before = registry.unload()
    load(registry, definitions)
    registry.carry_over(before)
