"""Recognizes the deliberate differences in an agent's own state. `exceptions.py` ties them to the manual."""

from __future__ import annotations

import re
from collections.abc import Sequence

from conformance.differences.compare import Difference
from conformance.differences.local_writes import OVERRIDDEN_TAG
from conformance.differences.messages import RELOAD, RESTART, Json, Request

Steps = Sequence[Request]


def _defined_services(step: Request) -> list[Json]:
    if step.method in (RELOAD, RESTART):
        return (step.body or {}).get("services", [])
    return [step.body] if "/service/register" in step.path else []


def _defined_checks(step: Request) -> dict[str, Json]:
    """Return the checks that a step defines, by ID."""
    is_file = step.method in (RELOAD, RESTART)
    if step.path.endswith("/check/register"):
        return {step.body["name"]: step.body}
    checks = {check["name"]: check for check in (step.body or {}).get("checks", [])} if is_file else {}
    for service in _defined_services(step):
        nested = list(service.get("checks", []))
        if "check" in service:
            nested.insert(len(nested) if is_file else 0, service["check"])
        for number, check in enumerate(nested, start=1):
            suffix = f":{number}" if len(nested) > 1 else ""
            checks[f"service:{service['name']}{suffix}"] = check
    return checks


def _definitions_of_check(check_id: str, steps: Steps) -> list[Json]:
    """Return each definition of a check, oldest first."""
    return [checks[check_id] for checks in map(_defined_checks, steps) if check_id in checks]


def _index_of_report(row: Json, steps: Steps) -> int | None:
    """Return the position of the report whose output a check has."""
    pattern = re.compile(rf"/{row['CheckID']}[? ].*\b{re.escape(row['Output'])}\b")
    return next((index for index, step in enumerate(steps) if row["Output"] and pattern.search(str(step))), None)


def is_no_longer_ttl(found: Difference, steps: Steps) -> bool:
    """Consul accepts a report for a check that had a TTL, and has become a probe."""
    check_id = steps[-1].path.partition("?")[0].rpartition("/")[2]
    have_ttl = ["ttl" in check for check in _definitions_of_check(check_id, steps)]
    return any(have_ttl) and not have_ttl[-1]


def revives_an_ended_report(found: Difference, steps: Steps) -> bool:
    """Only Consul has a report from before the check became a probe, moved, or left the file."""
    ours, real = found.rows
    check_id = real["CheckID"]
    index = _index_of_report(real, steps)
    if index is None or ours["Output"]:
        return False
    definitions = [
        *_definitions_of_check(check_id, steps[:index])[-1:],
        *_definitions_of_check(check_id, steps[index:]),
    ]
    if len({("ttl" in check, check.get("service_id", "")) for check in definitions}) > 1:
        return True
    was_in_file = False
    for position, step in enumerate(steps[:-1]):
        if step.method in (RELOAD, RESTART):
            names = [service["name"] for service in _defined_services(step)]
            is_in_file = check_id in _defined_checks(step)
            if position > index and was_in_file and not is_in_file:
                return True
            was_in_file = is_in_file or real["ServiceID"] in names
    return False


def restores_a_nested_report(found: Difference, steps: Steps) -> bool:
    """Only we have the report of a TTL check that the file defines inside a service."""
    ours, real = found.rows
    is_nested = ours["CheckID"].startswith("service:") and "ttl" in _defined_checks(steps[-1]).get(ours["CheckID"], ())
    return is_nested and not real["Output"] and _index_of_report(ours, steps) is not None


def was_redefined(found: Difference, steps: Steps) -> bool:
    """The check has had more than one definition."""
    ours, _ = found.rows
    return len(_definitions_of_check(ours["CheckID"], steps)) > 1


def has_moved(found: Difference, steps: Steps) -> bool:
    """The last step gives a check to another service or to the node, and ours starts as a new check does."""
    ours, _ = found.rows
    definitions = _definitions_of_check(ours["CheckID"], steps)
    if not _definitions_of_check(ours["CheckID"], steps[-1:]):
        return False
    owners = {check.get("service_id", "") for check in definitions}
    return len(owners) > 1 and (ours["Status"], ours["Output"]) == (definitions[-1].get("status", "critical"), "")


def keeps_an_override(found: Difference, steps: Steps) -> bool:
    """We have the overriding tag, and the last step does not give the service other tags than it had."""
    if OVERRIDDEN_TAG not in str(found.ours):
        return False
    ours, _ = found.rows
    name = ours.get("ServiceID") or ours["ID"]
    earlier = [service for step in steps[:-1] for service in _defined_services(step) if service["name"] == name]
    return all(
        service.get("enable_tag_override") and any(service.get("tags") == other.get("tags") for other in earlier)
        for service in _defined_services(steps[-1])
        if service["name"] == name
    )


def applies_edited_tags(found: Difference, steps: Steps) -> bool:
    """We have the tags from the file, and the service has had another definition of them."""
    ours, _ = found.rows
    name = ours.get("ServiceID") or ours["ID"]
    definitions = [
        (service.get("tags", []), service.get("enable_tag_override"))
        for step in steps
        for service in _defined_services(step)
        if service["name"] == name
    ]
    current = (ours.get("ServiceTags") or ours.get("Tags") or [], True)
    return definitions[-1] == current and any(definition != current for definition in definitions)


def has_current_tags(found: Difference, steps: Steps) -> bool:
    """Our check has the tags of its service's latest definition, and Consul's has those of an earlier one."""
    ours, real = found.rows
    services = [service for step in steps for service in _defined_services(step)]
    tags = [service.get("tags", []) for service in services if service["name"] == ours["ServiceID"]]
    return ours["ServiceTags"] == tags[-1] and real["ServiceTags"] in tags
