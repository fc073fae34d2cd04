"""Loads the configured services and checks at startup, and replaces them on reload."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.agent.services.registry import Registry
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.catalog import NodeService, ServiceDefinition
from pyconsul_agent.structs.checks import CheckDefinition
from pyconsul_agent.structs.service_rules import definition_checks, service_ids, to_node_service
from pyconsul_agent.structs.sidecars import free_port


class Definitions(Record):
    """The services and checks in the configuration. Each has already been validated individually."""

    services: Sequence[ServiceDefinition]
    checks: Sequence[CheckDefinition]


@contextmanager
def _name_in_errors(label: str) -> Iterator[None]:
    """Add the definition's name to any ValueError raised inside the block."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(f"{label}: {error}") from None


def _with_sidecar_ports(
    registry: Registry, definitions: Definitions, registered_services: Iterable[NodeService]
) -> Definitions:
    """Assign each sidecar its previous port, or one that is free in both `definitions` and `registered_services`.

    Raises ConfigError.
    """
    # compat: Consul reassigns sidecar ports in file order, and considers only the services loaded so far.
    services = [to_node_service(definition) for definition in definitions.services]
    sidecars_by_index = {
        number: sidecar_service
        for number, service in enumerate(services)
        if (sidecar_service := service.connect.sidecar_service)
    }
    explicit_ports = {service.port for service in services} | {service.port for service in sidecars_by_index.values()}
    ports = {
        number: sidecar_service.port for number, sidecar_service in sidecars_by_index.items() if sidecar_service.port
    }
    for number in sidecars_by_index.keys() - ports.keys():
        if (port := registry.assigned_port(services[number].id)) and port not in explicit_ports:
            ports[number] = port
    replaced_ids = {identity for definition in definitions.services for identity in service_ids(definition)}
    used_ports = {
        *explicit_ports,
        *ports.values(),
        *(service.port for service in registered_services if service.id not in replaced_ids),
    }
    updated_services = list(definitions.services)
    for number, sidecar in sidecars_by_index.items():
        with _name_in_errors(f"services[{number}]"):
            port = ports.get(number) or free_port(services[number], used_ports, registry.sidecar_ports)
        used_ports.add(port)
        connect = replace(services[number].connect, sidecar_service=replace(sidecar, port=port))
        updated_services[number] = replace(updated_services[number], connect=connect)
    return Definitions(updated_services, definitions.checks)


def load(registry: Registry, definitions: Definitions) -> None:
    """Load the configured services and checks, together with the persisted ones. Raises ConfigError."""
    saved_services = registry.saved_services()
    definitions = _with_sidecar_ports(registry, definitions, (entry.service for entry in saved_services))
    for number, service in enumerate(definitions.services):
        with _name_in_errors(f"services[{number}]"):
            registry.add_service(
                to_node_service(service), definition_checks(service), token=service.token, from_config=True
            )
    registry.restore_services(saved_services)
    for number, check in enumerate(definitions.checks):
        with _name_in_errors(f"checks[{number}]"):
            registry.add_check(check.check_type(), service_id=check.service_id, token=check.token, from_config=True)
    registry.restore_checks()


def validate_definitions(registry: Registry, definitions: Definitions) -> Definitions:
    """Raise ConfigError if `load` would, without changing anything. Return the definitions for `reload_definitions`."""
    runtime_ids = registry.state.runtime_service_ids()
    live_services = registry.state.live_services()
    definitions = _with_sidecar_ports(registry, definitions, (live_services[identity] for identity in runtime_ids))
    for number, service in enumerate(definitions.services):
        with _name_in_errors(f"services[{number}]"):
            registry.validate_all(definition_checks(service))
            if (sidecar := registry.sidecar_of(to_node_service(service), service.token)) is not None:
                registry.validate_all(sidecar.checks)
    known_ids = {identity for service in definitions.services for identity in service_ids(service)} | runtime_ids
    for number, check in enumerate(definitions.checks):
        with _name_in_errors(f"checks[{number}]"):
            registry.validate_all([check])
            if check.service_id and check.service_id not in known_ids:
                raise ValueError(f'ServiceID "{check.service_id}" does not exist')
    return definitions


def reload_definitions(registry: Registry, definitions: Definitions) -> None:
    """Unload everything and load it again. Checks that remain keep their status and output.

    `definitions` must come from `validate_definitions`. The catalog sees only the net changes.
    """
    previous_state = registry.unload()
    load(registry, definitions)
    registry.carry_over(previous_state)
