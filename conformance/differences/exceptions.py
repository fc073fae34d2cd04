"""Differences that are there on purpose. Each quotes the line of the manual that explains it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl

from conformance.differences import local_exceptions as local
from conformance.differences.compare import Difference
from conformance.differences.families import SERVICES
from conformance.differences.local_writes import OVERRIDDEN_TAG
from conformance.differences.messages import SNAPSHOT, Json, Request
from pyconsul_agent.state.mixed_servers import ENTRY_CASE_MISMATCH, IGNORED_CAS_FAILURE

Steps = Sequence[Request]
EMPTY = ("<absent>", None, "", 0, {}, [])


@dataclass(frozen=True)
class Case:
    """Covers a difference of a matching `kind`, if the step that caused it matches `cause` and `holds` is true."""

    kind: str
    cause: str = ""
    holds: Callable[[Difference, Steps], object] = lambda found, steps: True

    def covers(self, difference: Difference, steps: Steps) -> bool:
        """The last step has brought the difference about."""
        return bool(
            re.search(self.kind, difference.kind)
            and re.search(self.cause, str(steps[-1]))
            and self.holds(difference, steps)
        )


class DocumentedDifference:
    """A line of the manual, and the ways in which what it says shows."""

    def __init__(self, page: str, line: str, *cases: Case) -> None:
        self.page, self.line, self.cases = page, line, cases


def _find_spellings(pattern: str, steps: Steps) -> set[str]:
    return set(re.findall(pattern, " ".join(map(str, steps))))


def _respells_a_node(found: Difference, steps: Steps) -> bool:
    is_spelling = found.where.endswith("Index") or str(found.ours).lower() == str(found.real).lower()
    return is_spelling and len(_find_spellings(r'"Node": "([nN]1)"', steps)) == 2


def _respells_a_node_by_its_id(found: Difference, steps: Steps) -> bool:
    """1.10 takes that for a rename, and deletes what the node has."""
    node = r'"Node": "([nN]1)", "Address": "[^"]*", "ID": "([^"]+)"'
    earlier_nodes = re.findall(node, " ".join(map(str, steps[:-1])))
    return any((name.swapcase(), identity) in earlier_nodes for name, identity in re.findall(node, str(steps[-1])))


def _has_two_spellings(found: Difference, steps: Steps) -> bool:
    if steps[-1].path.startswith("/v1/config"):
        errors = f"{found.ours} {found.real}".lower() if found.harm in ("status", "text") else ""
        names = set(re.findall(r"\w+", errors)) & set(SERVICES)
        return any(len(_find_spellings(f'(?i)"({name})"', steps)) == 2 for name in names)
    numbers = _find_spellings(r'ID": "[sS](\d)"', steps[-1:]) or "123"
    return any(len(_find_spellings(f'ID": "([sS]{number})"', steps)) == 2 for number in numbers)


def _names_another_spelling(found: Difference, steps: Steps) -> bool:
    """Consul's error names a service that the entries, or the entries and the read, spell in two ways."""
    assert found.read is not None
    text = _join_matching_steps(steps, "/v1/config") + json.dumps(found.read.path.rpartition("/")[2])
    return any(len(set(re.findall(f'(?i)"({name})"', text))) == 2 for name in re.findall(r'"(\w+)"', found.real))


def _is_dropped_field(found: Difference, steps: Steps) -> bool:
    return found.real in EMPTY or found.real == "0s"


def _refuses_a_kept_field(found: Difference, steps: Steps) -> bool:
    """Our error is about a part of a service that Consul drops from a transaction before it validates it."""
    parts = "upstream|connect native|connect proxy"
    ours, real = (set(re.findall(parts, str(side).lower())) for side in (found.ours, found.real))
    return bool(ours - real)


def _fails_at_a_cas(found: Difference, steps: Steps) -> bool:
    if found.harm == "state":
        return IGNORED_CAS_FAILURE in found.diagnosis
    failed_ops = [steps[-1].body[error["OpIndex"]] for error in _txn_errors(found.ours)]
    return bool(failed_ops) and all(
        (operation.get("Node") or operation.get("Check") or {}).get("Verb") == "cas" for operation in failed_ops
    )


def _has_stored_what_was_written(found: Difference, steps: Steps) -> bool:
    return found.ours in EMPTY or json.dumps(found.ours) in str(steps[-1])


def _join_matching_steps(steps: Steps, pattern: str) -> str:
    """The steps that match, as one text."""
    return " ".join(text for text in map(str, steps) if re.search(pattern, text))


def _is_missed_by_source(found: Difference, steps: Steps) -> bool:
    assert found.read is not None
    params = dict(parse_qsl(found.read.path.partition("?")[2]))
    external = _join_matching_steps(steps, r'"Destination": \{"Addresses"').lower()
    if found.where == ".Allowed":
        intentions = _join_matching_steps(steps, "intentions")
        sources = re.findall(rf'(?i)(?:SourceName": "|source=|\{{"Name": ")({params["source"]})\b', intentions)
        destinations = re.findall(
            rf'(?i)(?:DestinationName": "|destination=|intentions", "Name": ")({params["destination"]})\b', intentions
        )
        is_respelled = set(sources) - {params["source"]} or set(destinations) - {params["destination"]}
        return f'"name": "{params["destination"]}"' in external or bool(is_respelled)
    if params["by"] != "source" or found.real not in EMPTY or not found.ours:
        return False
    return all(
        row["SourceName"] not in (params["name"], "*") or f'"name": "{row["DestinationName"].lower()}"' in external
        for row in found.ours
    )


def _calls_a_denied_destination(found: Difference, steps: Steps) -> bool:
    """Consul misses the intentions of a service with a `Destination` when it infers upstreams, so it has one more."""
    external = re.findall(
        r'"service-defaults", "Name": "(\w+)"', _join_matching_steps(steps, r'"Destination": \{"Addresses"')
    )
    deny_steps = _join_matching_steps(steps, r'service-intentions.*"deny"')
    is_extra = any(f'"{name}.default.' in json.dumps(found.real) and f'"{name}"' in deny_steps for name in external)
    return is_extra and found.ours in EMPTY


def _lacks_an_allowed_destination(found: Difference, steps: Steps) -> bool:
    """Consul misses the intention that allows a service with a `Destination`, and applies the denial for `*`."""
    external = re.findall(
        r'"service-defaults", "Name": "(\w+)"', _join_matching_steps(steps, r'"Destination": \{"Addresses"')
    )
    allowed = _join_matching_steps(steps, r'service-intentions.*"allow"')
    is_extra = any(f'"{name}.default.' in json.dumps(found.ours) and f'"{name}"' in allowed for name in external)
    return bool(
        is_extra and found.real in EMPTY and _join_matching_steps(steps, r'service-intentions", "Name": "\*".*"deny"')
    )


def _keeps_a_destination_gateway(found: Difference, steps: Steps) -> bool:
    """Consul's index for a destination's gateways falls when the last link is removed, so its cache misses that."""
    entries = [step for step in steps if "terminating-gateway" in str(step) and "/v1/config" in step.path]
    is_gateway = found.ours in EMPTY and [endpoint["Address"] for endpoint in found.real] == ["<self>:80"]
    return is_gateway and len(entries) > 1 and bool(_join_matching_steps(steps, r'"Destination": \{"Addresses"'))


def _dials_beside_a_redirect(found: Difference, steps: Steps) -> bool:
    """Ours has an instance for direct dialing, and a chain has two targets, of which Consul keeps the last one read."""
    is_direct = re.search(r"passthrough~(api|db)\.", str(found.ours)) and found.real in EMPTY
    return bool(
        is_direct
        and _join_matching_steps(steps, '"Redirect"')
        and _join_matching_steps(steps, '"DialedDirectly": true')
    )


def _dials_a_denied_upstream(found: Difference, steps: Steps) -> bool:
    is_extra = found.ours in EMPTY and "passthrough~api." in str(found.real)
    return bool(
        is_extra
        and _join_matching_steps(steps, '"DestinationName": "api"')
        and _join_matching_steps(steps, r'"(api|\*)".*"deny"')
    )


def _intention_pairs(step: Request) -> list[tuple[str, str]]:
    """The sources and destinations that a step writes."""
    body, params = step.body if isinstance(step.body, dict) else {}, dict(parse_qsl(step.path.partition("?")[2]))
    if body.get("Kind") == "service-intentions":
        return [(source["Name"], body["Name"]) for source in body.get("Sources", ())]
    if "intentions" in step.path and body:
        return [
            (body.get("SourceName") or params.get("source"), body.get("DestinationName") or params.get("destination"))
        ]
    return []


def _follows_a_lower_intention(found: Difference, steps: Steps) -> bool:
    """We deny more callers. Each has an intention to `*`, and there is one from `*` to a named service."""
    if set(found.real.split()) - set(found.ours.split()):
        return False
    pairs = {pair for step in steps for pair in _intention_pairs(step)}
    callers = {call.partition("/")[0] for call in set(found.ours.split()) ^ set(found.real.split())}
    return all((caller, "*") in pairs for caller in callers) and any(("*", name) in pairs for name in SERVICES)


def _is_from_proxy_defaults(found: Difference, steps: Steps) -> bool:
    if found.harm in ("status", "text"):
        is_about_protocol = '"tcp"' in str(found.real) or (found.real is True and "protocol" in found.ours)
        return is_about_protocol and '"protocol": "tcp"' not in str(steps[-1])
    if found.read is None:  # the cas of an equal entry
        return any(step.body == steps[-1].body for step in steps[:-1])
    return found.read.path == "/v1/config/proxy-defaults"


def _is_under_a_wildcard(found: Difference, steps: Steps) -> bool:
    assert found.read is not None
    if found.where == ".Service.Name" and found.ours.lower() == found.real.lower():
        return True
    if found.where.endswith(("Index", ".ServiceKind")):
        return steps[-1].path == SNAPSHOT or bool(_join_matching_steps(steps, r'-gateway".*"Name": "\*"'))
    gateway = found.read.path.rpartition("/")[2]
    if not _join_matching_steps(steps, rf'-gateway", "Name": "{gateway}".*"Name": "\*"'):
        return False
    rows = [] if found.where.startswith(".") else [*(found.ours or ()), *(found.real or ())]
    wildcard_names = {row["Service"]["Name"].lower() for row in rows if row.get("FromWildcard")}
    names = {row["Service"]["Name"] for row in rows}
    respelled_names = {name.lower() for name in names if name != name.lower() and name.lower() in names}
    return all(name.lower() in wildcard_names | respelled_names for name in names)


def _has_the_sni_of_the_wildcard(found: Difference, steps: Steps) -> bool:
    """Consul's cluster has the SNI of an entry's `*`, and ours that of a service which the entry names."""
    for step in steps:
        if isinstance(step.body, dict) and step.body.get("Kind") == "terminating-gateway":
            names = {
                service["Name"]: service.get("CAFile") and service.get("SNI")
                for service in step.body.get("Services", ())
            }
            if "*" in names and names.pop("*") == found.real and found.ours in names.values():
                return True
    return False


def _is_beyond_an_ingress_wildcard(found: Difference, steps: Steps) -> bool:
    """Only Consul has an ingress gateway for a service that lacks an instance, or that is not in the mesh.

    The gateway's own list does not show such a link if the service speaks another protocol.
    """
    assert found.read is not None
    name = re.findall(r"(?:ingress/|topology/|^)(\w+)(?:$|\?|\.ingress)", found.read.path)[0]
    own_instances = [
        instance for instance in found.instances if instance["Service"].lower() == name and not instance.get("Kind")
    ]
    is_in_mesh = any(instance["Connect"].get("Native") for instance in own_instances) or any(
        instance["Proxy"].get("DestinationServiceName", "").lower() == name for instance in found.instances
    )
    is_gateway = not isinstance(found.real, dict) or found.real.get("Kind") == "ingress-gateway"
    has_wildcard = bool(_join_matching_steps(steps, r'"ingress-gateway".*"Name": "\*"'))
    return not found.ours and is_gateway and has_wildcard and not (own_instances and is_in_mesh)


def _is_left_out_of_the_topology(found: Difference, steps: Steps) -> bool:
    assert found.read is not None
    service = re.findall(r"topology/(\w+)", found.read.path)[0]
    row, is_upstream = found.ours or found.real, found.where.startswith(".Upstreams")
    caller, callee = (service, row["Name"]) if is_upstream else (row["Name"], service)
    if found.ours and found.real and found.ours["Source"] == found.real["Source"]:
        return False
    if is_upstream and f'"{callee}"' in _join_matching_steps(steps, '"service-(resolver|splitter|router)"'):
        return True
    if found.ours and row["Source"] == "proxy-registration":
        return (
            _join_matching_steps(steps, f'"DestinationServiceName": "{caller}"').count(f'"DestinationName": "{callee}"')
            > 1
        )
    if found.ours:
        return not (found.real or is_upstream or row["InstanceCount"])
    leads_away = _join_matching_steps(steps, rf'"Redirect": \{{"Service": "{callee}"[^}}]*"Datacenter"')
    if leads_away and not is_upstream and row["Source"] == "proxy-registration":
        return True
    return caller == callee or any(
        instance["Service"] == caller and instance["Connect"].get("Native") for instance in found.instances
    )


def _counts_natives_twice(found: Difference, steps: Steps) -> bool:
    """The neighbors are equal once Consul's has each native instance only once."""
    if not (found.ours and found.real):
        return False
    natives = [
        instance["Node"]
        for instance in found.instances
        if instance["Service"] == found.ours["Name"] and instance["Connect"].get("Native")
    ]
    nodes = sorted((found.ours["Nodes"] or []) + natives)
    return (found.real["Nodes"], found.real["InstanceCount"]) == (nodes, found.ours["InstanceCount"] + len(natives))


def _txn_errors(value: Any) -> list[Json]:
    """Those of a transaction, from its answer or from the rows of `Errors` that differ."""
    return (value["Errors"] or []) if isinstance(value, dict) else value


def _misses_only_gets(found: Difference, steps: Steps) -> bool:
    """Consul has further errors, each for a `get` with a token that is not the management token."""
    ours, real = ({error["OpIndex"]: error["What"] for error in _txn_errors(side)} for side in (found.ours, found.real))
    verbs = {next(iter(steps[-1].body[op_index].values()))["Verb"] for op_index in real}
    return not ours and verbs == {"get"} and all(message.endswith("doesn't exist") for message in real.values())


def _refuses_only_unnamed_checks(found: Difference, steps: Steps) -> bool:
    """Each operation that Consul refuses is on a check of an instance, and lacks that instance's name."""
    checks = [steps[-1].body[error["OpIndex"]].get("Check", {}).get("Check", {}) for error in _txn_errors(found.real)]
    return all(check.get("ServiceID") and not check.get("ServiceName") for check in checks)


def _names_only_unknown_instances(found: Difference, steps: Steps) -> bool:
    """We refuse checks of instances that do not exist before anything is tried; Consul names other faults."""
    return bool(found.ours and found.real) and all(error["What"].startswith("Unknown service") for error in found.ours)


def _has_other_words(found: Difference, steps: Steps) -> bool:
    return any(
        re.search(our_pattern, found.ours, re.IGNORECASE) and re.search(real, found.real, re.IGNORECASE)
        for our_pattern, real in (
            ("no such (ACL )?(policy|role)",) * 2,
            ("(unknown|missing) service",) * 2,
            ("lacks permission '(node|service):write'",) * 2,
            ("unknown service .* for check", "missing node registration|failed to set check .* is stale"),
        )
    )


def _is_judged_by_name(found: Difference, steps: Steps) -> bool:
    """We show an instance exactly if Consul does at `/v1/catalog/node-services/`, where it judges by name too."""
    assert found.read is not None
    is_shown, node = found.ours != "<absent>", found.read.path.rpartition("/")[2]
    identity = (found.ours if is_shown else found.real)["ID"]
    return is_shown == any((instance["Node"], instance["ID"]) == (node, identity) for instance in found.instances)


def _stays_in_maintenance(found: Difference, steps: Steps) -> bool:
    rows = found.ours if isinstance(found.ours, list) else [found.ours]
    return found.real in EMPTY and all(row["CheckID"] == f"_service_maintenance:{row['ServiceID']}" for row in rows)


def _keeps_an_unlinked_gateway(found: Difference, steps: Steps) -> bool:
    """Consul's index falls when a gateway no longer leads to a service, so its client agent misses that."""
    ports = {
        str(step.body["Port"]) for step in steps if '"Kind": "terminating-gateway"' in str(step) and "Port" in step.body
    }
    return not found.ours and all(endpoint["Address"].rpartition(":")[2] in ports for endpoint in found.real)


PAGE = "reference/differences.md"
MESH_PAGE = "reference/differences-mesh.md"
MIXED_PAGE = "reference/mixed-clusters.md"
LOCAL_RESULT = r"^state: (agent/checks \.\*|SYNCED:health/state )\.(Status|Output)$"
LOCAL_TAGS = r"^(state|answer): (agent/|SYNCED:).*Tags( rows)?$"
NODE_WRITE = r"/v1/(catalog/register|txn) "


def _has_only_a_gateway_to_nothing(found: Difference, steps: Steps) -> bool:
    """The peer offers no `web`."""
    is_asked = re.search(
        r'"DestinationName": "web", "LocalBindPort": \d+, "DestinationPeer"', " ".join(map(str, steps))
    )
    return bool(is_asked) and found.ours == [] and {endpoint["Address"] for endpoint in found.real} == {"<self>:8443"}


EXCEPTIONS = [
    DocumentedDifference(
        PAGE,
        "`X-Consul-Index` can be higher than Consul's in the same cluster.",
        Case(
            r"^index: .* higher$",
        ),
        Case(
            r"^answer: ENVOY:\{p\} \.Clusters\.\*\.Endpoints rows$",
            r"/v1/config.*terminating-gateway",
            _keeps_an_unlinked_gateway,
        ),
    ),
    DocumentedDifference(
        PAGE,
        "Keys, nodes and a node's services that ACLs hide from the caller appear not to exist.",
        Case(
            r"^watch: @catalog/node index did not rise$|^index: @?catalog/node(-services)? lower$",
            holds=lambda found, _: str(found.ours).split()[-1] == "1",
        ),
        Case(r"^status: 200 for 409 |^answer: \.Errors rows$", r"^PUT /v1/txn .*\(token ", _misses_only_gets),
        Case(
            r"^answer: \.ResultsFilteredByACLs$",
            r'^PUT /v1/txn .*"Verb": "get.*\(token ',
            lambda found, _: not found.ours,
        ),
    ),
    DocumentedDifference(
        PAGE,
        "Access to a service instance is authorized against the service name stored in the catalog",
        Case(r"^status: 200 for 409 Permission denied", r"^PUT /v1/txn .*\(token ", _refuses_only_unnamed_checks),
        Case(r"^answer: @catalog/node \.Services\.\*$", holds=_is_judged_by_name),
    ),
    DocumentedDifference(
        PAGE,
        "| A catalog registration without service and checks | `node:write`, even if it changes nothing |",
        Case(
            r"^status: 403 for 200 ",
            r'/v1/catalog/register (?!.*"(Service|Checks?)": (\{"|\[\{))',
        ),
    ),
    DocumentedDifference(
        PAGE,
        "Services and checks keep every field when a transaction writes them.",
        Case(
            r"^(state|answer): .*\.(TaggedAddresses|SocketPath|Locality|Connect|Upstreams|Type|Definition"
            r"|ExposedPort|Services?\.(Kind|Proxy))\b",
            r'/v1/txn .*"(Service|Check)": \{"Verb": "(set|cas)"',
            _is_dropped_field,
        ),
        Case(r"^status: 409 for 200 |^answer: \.Errors rows$", r'/v1/txn .*"Service": \{"Verb"', _refuses_a_kept_field),
        Case(r"^state: A:\{s\}\.virtual rows$", r'/v1/txn .*"Native": true', lambda found, _: not found.real),
    ),
    DocumentedDifference(
        PAGE,
        "Both refuse the request, but pyconsul may report a different fault, or use different wording.",
        Case(r"^status: 403 for 500 .*Cannot (delete|modify) non"),
        Case(r"^status: 403 for 500 ", r"^PUT /v1/config.*\(token "),
        Case(r"^text: ", r"^PUT /v1/txn ", _refuses_a_kept_field),
        Case(r"^text: ", holds=_has_other_words),
        Case(r"^answer: \.Errors rows$", r"\(token ", _names_only_unknown_instances),
    ),
    DocumentedDifference(
        PAGE,
        "A service stays in maintenance, even with `replace-existing-checks`.",
        Case(
            r"^state: (agent/checks \.\*|SYNCED:health/state rows)$",
            r"\?replace-existing-checks",
            _stays_in_maintenance,
        ),
    ),
    DocumentedDifference(
        PAGE,
        "A check that moves to another service, or between a service and the node, starts as a new one",
        Case(LOCAL_RESULT, holds=local.has_moved),
    ),
    DocumentedDifference(
        PAGE,
        "A TTL report ends when its check is removed from a file, or gets another type.",
        Case(LOCAL_RESULT, "^RESTART|^RELOAD|/register", local.revives_an_ended_report),
    ),
    DocumentedDifference(
        PAGE,
        "A TTL check inside a service in a file keeps its report through a restart",
        Case(LOCAL_RESULT, "^RESTART", local.restores_a_nested_report),
    ),
    DocumentedDifference(
        PAGE,
        "A check that is registered again with another type stops running as the old type.",
        Case(r"^status: 500 for 200 CheckID does not have associated TTL", holds=local.is_no_longer_ttl),
    ),
    DocumentedDifference(
        PAGE,
        "The catalog shows a check's new `Type`, `Interval` and `Timeout` only once something else in it changes.",
        Case(
            r"^state: SYNCED:health/state \.(Type|Interval|Timeout)$", "^RESTART|^RELOAD|/register", local.was_redefined
        ),
    ),
    DocumentedDifference(
        PAGE,
        "A check's `ServiceTags` in the catalog are a copy from its last write",
        Case(r"^state: SYNCED:health/state \.ServiceTags( rows)?$", "/check/register", local.was_redefined),
        Case(r"^state: SYNCED:health/state \.ServiceTags( rows)?$", "^PUT|^RELOAD", local.has_current_tags),
    ),
    DocumentedDifference(
        PAGE,
        "With `EnableTagOverride`, tags that exist only in the catalog are kept",
        Case(LOCAL_TAGS, holds=local.keeps_an_override),
        # Each agent shows an override only after its next full sync.
        Case(r"^(state|answer): agent/.*Tags( rows)?$", holds=lambda found, _: OVERRIDDEN_TAG in str(found.real)),
    ),
    DocumentedDifference(
        PAGE,
        "Tags that were edited while the agent was stopped replace those in the catalog.",
        Case(LOCAL_TAGS, "^RESTART", local.applies_edited_tags),
    ),
    DocumentedDifference(
        MIXED_PAGE,
        "A change to `proxy-defaults` is validated against the protocol in the entry's `Config`.",
        Case(
            r"^status: (200 for 500|500 for 200) |^text: |^state: config \.(ModifyIndex|Hash)$"
            r"|^answer: true for false$",
            r'"Kind": "proxy-defaults"|PUT /v1/snapshot',
            _is_from_proxy_defaults,
        ),
    ),
    DocumentedDifference(
        MIXED_PAGE,
        "A transaction aborts when a `cas` of a node or check fails for a reason other than its index.",
        Case(
            r"^status: 409 for 200 |^answer: \.Errors rows$|^state: ",
            r'"(Node|Check)": \{"Verb": "cas"',
            _fails_at_a_cas,
        ),
    ),
    DocumentedDifference(
        MIXED_PAGE,
        "Names that differ only in letter case are treated as the same name.",
        Case(
            r"^(state|answer): .*\.(Node|ModifyIndex)$",
            NODE_WRITE + r'.*"Node": "[nN]1"',
            _respells_a_node,
        ),
        Case(
            r"^state: .*( rows| for null| for \[\]|\.CreateIndex)$",
            NODE_WRITE,
            _respells_a_node_by_its_id,
        ),
        Case(
            r"^status: 200 for (500|409) .*Missing service|^(state|answer): .*(Services|rows)$"
            r"|^status: (500 for 200|200 for 500) .*(discovery chain|service does not have|circular)",
            r'/v1/catalog/deregister |"Verb": "delete|/v1/config',
            _has_two_spellings,
        ),
        Case(r"^text: (discovery chain|service does not have|detected circular)", r"/v1/config", _has_two_spellings),
        Case(r"^state: ", r"/v1/config", lambda found, _: ENTRY_CASE_MISMATCH in found.diagnosis),
        Case(r"^answer: discovery-chain 200 for 500 ", holds=_names_another_spelling),
    ),
    DocumentedDifference(
        MIXED_PAGE,
        "A registration that changes only `SocketPath` or `Locality` is stored.",
        Case(
            r"^(state|answer): .*\.(SocketPath|Locality)\b",
            NODE_WRITE,
            _has_stored_what_was_written,
        ),
    ),
    DocumentedDifference(
        MIXED_PAGE,
        "Nodes and checks are restored from a snapshot as they were",
        Case(r"^(state: health/state |answer: internal/ui/nodes \.Checks)\.Service(Name|Tags)\b", r"PUT /v1/snapshot"),
        Case(
            r"^state: catalog/(nodes |node-services \.Node)\.Locality$",
            r"PUT /v1/snapshot",
            lambda found, _: found.real in EMPTY,
        ),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "A gateway's wildcard (`*`) covers the same services regardless of the order",
        Case(
            r"^state: catalog/gateway-services "
            r"(rows|null for .*|.* for null|\.(FromWildcard|CAFile|SNI|Hosts|Service\.Name|ServiceKind|\w+Index))$",
            holds=_is_under_a_wildcard,
        ),
        Case(
            r"^answer: (health/ingress rows|A:web\.ingress 3 for 0 ?|internal/ui/service-topology \.Downstreams rows)$",
            holds=_is_beyond_an_ingress_wildcard,
        ),
        Case(r"^answer: ENVOY:\{p\} \.Clusters\.\*\.SNI$", holds=_has_the_sni_of_the_wildcard),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "Every instance with `DialedDirectly` can be dialed, even if its service is redirected.",
        Case(
            r"^answer: ENVOY:\{p\} \.(Clusters\.\*|Listeners\.\*\.Dialed\.\*)$",
            holds=_dials_beside_a_redirect,
        ),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "A sidecar stops using a terminating gateway for a destination that the gateway no longer lists.",
        Case(r"^answer: ENVOY:\{p\} \.Clusters\.\*\.Endpoints rows$", holds=_keeps_a_destination_gateway),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "An explicitly configured upstream cannot be dialed directly if intentions deny access to it.",
        Case(r"^answer: ENVOY:\{p\} \.(Clusters\.\*|Listeners\.\*(\.Dialed\.\*)?)$", holds=_dials_a_denied_upstream),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "The topology of a service can list different neighbors than it does in Consul.",
        Case(
            r"^answer: internal/ui/service-topology \.(Up|Down)streams( rows|\..*)$",
            holds=_is_left_out_of_the_topology,
        ),
        Case(
            r"^answer: internal/ui/service-topology .*streams\.(InstanceCount|Nodes rows)$", holds=_counts_natives_twice
        ),
        Case(
            r"^answer: internal/ui/service-topology 200 for 500 ",
            holds=lambda found, _: "failed to compile discovery chain" in found.real,
        ),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "Intentions can have a different effect than in Consul",
        Case(r"^answer: ENVOY:\{p\} \.Listeners\.\*\.Chains\.Denied$", holds=_follows_a_lower_intention),
        Case(r"^answer: ENVOY:\{p\} \.(Clusters\.\*|Listeners\.\*(\.Dialed\.\*)?)$", holds=_calls_a_denied_destination),
        Case(
            r"^answer: ENVOY:\{p\} \.(Clusters\.\*|Listeners\.\*(\.Dialed\.\*)?)$", holds=_lacks_an_allowed_destination
        ),
        Case(r"^answer: connect/intentions/match \.\*$", holds=lambda found, _: (found.ours, found.real) == ([], None)),
        Case(
            r"^answer: connect/intentions/(match \.\*( rows)?|check \.Allowed)$",
            holds=_is_missed_by_source,
        ),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "A sidecar stops trusting a peer when the last export to that peer is removed.",
        Case(
            r"^answer: ENVOY:\S+ \.Listeners\.\*\.Chains\.FromPeer$",
            r"exported-services|service-resolver",
            lambda found, _: found.ours == "<absent>",
        ),
    ),
    DocumentedDifference(
        MESH_PAGE,
        "An upstream target at a cluster peer has no endpoints if the peer does not export that service.",
        Case(r"^answer: ENVOY:\S+ \.Clusters\.\*\.Endpoints rows$", holds=_has_only_a_gateway_to_nothing),
    ),
]


def explanation(found: Difference, steps: Steps) -> DocumentedDifference | None:
    """The exception that covers a difference, if any. The last step has brought it about."""
    return next(
        (exception for exception in EXCEPTIONS if any(case.covers(found, steps) for case in exception.cases)), None
    )


def filter_unexplained(differences: Sequence[Difference], steps: Steps) -> list[Difference]:
    """Of the differences after one step. A row that differs on purpose may have another ModifyIndex too."""
    explained_reads = {difference.read for difference in differences if explanation(difference, steps)}
    return [
        difference
        for difference in differences
        if not explanation(difference, steps)
        and not (difference.read in explained_reads and difference.where.endswith("ModifyIndex"))
    ]
