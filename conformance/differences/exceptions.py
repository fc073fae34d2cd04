"""Differences that are there on purpose. Each quotes the line of the manual that explains it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from urllib.parse import parse_qsl

from conformance.differences.compare import Difference
from conformance.differences.messages import SNAPSHOT, Request
from pyconsul_agent.state.splits import OVERLOOKED_CAS

EXCEPTIONS_MAX = 15
Steps = Sequence[Request]
EMPTY = ("<absent>", None, "", 0, {}, [])


@dataclass(frozen=True)
class Documented:
    """Covers a difference of a matching `kind`, if the step that caused it matches `cause` and `holds` is true."""

    page: str
    line: str
    kind: str
    cause: str = ""
    holds: Callable[[Difference, Steps], object] = lambda found, steps: True


def _spellings(pattern: str, steps: Steps) -> set[str]:
    return set(re.findall(pattern, " ".join(map(str, steps))))


def _respells_a_node(found: Difference, steps: Steps) -> bool:
    is_spelling = found.where.endswith("Index") or str(found.ours).lower() == str(found.real).lower()
    return is_spelling and len(_spellings(r'"Node": "([nN]1)"', steps)) == 2


def _has_two_spellings(found: Difference, steps: Steps) -> bool:
    if steps[-1].path.startswith("/v1/config"):
        names = re.findall(r'"(\w+)"', f"{found.ours} {found.real}") if found.harm == "status" else []
        return any(len(_spellings(f'(?i)"({name})"', steps)) == 2 for name in names)
    numbers = _spellings(r'ID": "[sS](\d)"', steps[-1:]) or "123"
    return any(len(_spellings(f'ID": "([sS]{number})"', steps)) == 2 for number in numbers)


def _is_dropped_field(found: Difference, steps: Steps) -> bool:
    if found.harm == "status":  # upstreams that are kept are also validated
        return '"Upstreams"' in str(steps[-1])
    return found.real in EMPTY or found.real == "0s"


def _fails_at_a_cas(found: Difference, steps: Steps) -> bool:
    if found.harm == "state":
        return OVERLOOKED_CAS in found.diagnosis
    errors = found.ours["Errors"] if found.harm == "status" else found.ours
    failed = [steps[-1].body[error["OpIndex"]] for error in errors]
    return bool(failed) and all((each.get("Node") or each.get("Check") or {}).get("Verb") == "cas" for each in failed)


def _has_stored_what_was_written(found: Difference, steps: Steps) -> bool:
    return found.ours in EMPTY or json.dumps(found.ours) in str(steps[-1])


def _bodies(steps: Steps, pattern: str) -> str:
    """The steps that match, as one text."""
    return " ".join(text for text in map(str, steps) if re.search(pattern, text))


def _is_missed_by_source(found: Difference, steps: Steps) -> bool:
    assert found.read is not None
    asked = dict(parse_qsl(found.read.path.partition("?")[2]))
    external = _bodies(steps, r'"Destination": \{"Addresses"').lower()
    if found.where == ".Allowed":
        intentions = _bodies(steps, "intentions")
        sources = re.findall(rf'(?i)(?:SourceName": "|source=|\{{"Name": ")({asked["source"]})\b', intentions)
        return f'"name": "{asked["destination"]}"' in external or bool(set(sources) - {asked["source"]})
    if asked["by"] != "source" or found.real not in EMPTY or not found.ours:
        return False
    return all(
        row["SourceName"] not in (asked["name"], "*") or f'"name": "{row["DestinationName"].lower()}"' in external
        for row in found.ours
    )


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
        return steps[-1].path == SNAPSHOT or bool(_bodies(steps, r'-gateway".*"Name": "\*"'))
    gateway = found.read.path.rpartition("/")[2]
    if not _bodies(steps, rf'-gateway", "Name": "{gateway}".*"Name": "\*"'):
        return False
    rows = [*found.ours, *found.real] if found.where == "rows" else []
    covered = {row["Service"]["Name"].lower() for row in rows if row.get("FromWildcard")}
    return all(row["Service"]["Name"].lower() in covered for row in rows)


def _is_left_out_of_the_topology(found: Difference, steps: Steps) -> bool:
    assert found.read is not None
    own = re.findall(r"topology/(\w+)", found.read.path)[0]
    row, is_upstream = found.ours or found.real, found.where.startswith(".Upstreams")
    caller, called = (own, row["Name"]) if is_upstream else (row["Name"], own)
    is_routed = is_upstream and f'"{called}"' in _bodies(steps, '"service-(resolver|splitter|router)"')
    if not found.where.endswith(" rows"):
        return is_routed and found.ours["Source"] != found.real["Source"]
    if is_routed:
        return True
    if found.ours and row["Source"] == "proxy-registration":
        return _bodies(steps, f'"DestinationServiceName": "{caller}"').count(f'"DestinationName": "{called}"') > 1
    if found.ours:
        return not (is_upstream or row["InstanceCount"])
    return caller == called or bool(_bodies(steps, f'"Service": "{caller}"(?:(?!"Service":).)*"Native"'))


NODE_WRITE = r"/v1/(catalog/register|txn) "
EXCEPTIONS = [
    Documented(
        "protocol/rpc.md",
        "so a server of ours has a higher one than a Consul in the same cluster",
        r"^index: .* higher$",
    ),
    Documented(
        "protocol/raft.md",
        "| A node registered again in another letter case | its rows take the new spelling |",
        r"^(state|answer): .*\.(Node|ModifyIndex)$",
        NODE_WRITE + r'.*"Node": "[nN]1"',
        _respells_a_node,
    ),
    Documented(
        "protocol/acl.md",
        "| Hidden keys, nodes and a node's hidden services | answered as absent ones",
        r"^watch: @catalog/node index did not rise$|^index: @?catalog/node(-services)? lower$",
        holds=lambda found, _: str(found.ours).split()[-1] == "1",
    ),
    Documented(
        "protocol/acl.md",
        "| A catalog registration without service and checks | needs `node:write`, even if it changes nothing |",
        r"^status: 403 for 200 ",
        r'/v1/catalog/register (?!.*"(Service|Checks?)": (\{"|\[\{))',
    ),
    Documented(
        "compat.md",
        "| Services and checks in a transaction | keep every field",
        r"^(state|answer): .*\.(TaggedAddresses|SocketPath|Locality|Connect|Upstreams|Type|Definition|ExposedPort)\b"
        r"|^status: 409 for 200 .* upstream ",
        r'/v1/txn .*"(Service|Check)": \{"Verb": "(set|cas)"',
        _is_dropped_field,
    ),
    Documented(
        "compat.md",
        "refused too, but status and error may be those of another of the faults, or have other words",
        r"^text: |^status: 403 for 500 .*Cannot delete non",
        holds=lambda found, _: (
            found.harm == "status"
            or any(
                re.search(words, found.ours, re.IGNORECASE) and re.search(words, found.real, re.IGNORECASE)
                for words in (
                    "no such (ACL )?(policy|role)",
                    "(unknown|missing) service",
                    "lacks permission '(node|service):write'",
                )
            )
        ),
    ),
    Documented(
        "versions.md",
        "| Changing `proxy-defaults` | validated by the protocol in `Config`; an equal entry is not written again |",
        r"^status: (200 for 500|500 for 200) |^text: |^state: config \.(ModifyIndex|Hash)$|^answer: true for false$",
        r'"Kind": "proxy-defaults"|PUT /v1/snapshot',
        _is_from_proxy_defaults,
    ),
    Documented(
        "versions.md",
        "| A `cas` of a node or check that fails for another cause than its index | aborts the transaction |",
        r"^status: 409 for 200 |^answer: \.Errors rows$|^state: ",
        r'"(Node|Check)": \{"Verb": "cas"',
        _fails_at_a_cas,
    ),
    Documented(
        "versions.md",
        "| One name in two letter cases: an instance's ID and its check's `ServiceID`, or a service in the entries",
        r"^status: 200 for (500|409) .*Missing service registration|^(state|answer): .*(Services|rows)$"
        r"|^status: (500 for 200|200 for 500) .*discovery chain",
        r'/v1/catalog/deregister |"Verb": "delete|/v1/config',
        _has_two_spellings,
    ),
    Documented(
        "versions.md",
        "| A change of `SocketPath` or `Locality` alone | is stored | is passed over |",
        r"^(state|answer): .*\.(SocketPath|Locality)\b",
        NODE_WRITE,
        _has_stored_what_was_written,
    ),
    Documented(
        "versions.md",
        "| A check's `ServiceName` and `ServiceTags` in a snapshot | are restored as they were",
        r"^state: health/state \.Service(Name|Tags)\b",
        r"PUT /v1/snapshot",
    ),
    Documented(
        "versions.md",
        "| A node's `Locality` in a snapshot | is saved | is left out |",
        r"^state: catalog/(nodes |node-services \.Node)\.Locality$",
        r"PUT /v1/snapshot",
        lambda found, _: found.real in EMPTY,
    ),
    Documented(
        "protocol/mesh.md",
        "`*` covers these services under every presented version, whatever the order of writes.",
        r"^state: catalog/gateway-services "
        r"(rows|\.(FromWildcard|CAFile|SNI|Hosts|Service\.Name|ServiceKind|\w+Index))$",
        holds=_is_under_a_wildcard,
    ),
    Documented(
        "protocol/mesh.md",
        "| `Internal.ServiceTopology` | Only proxies whose own registration says so count as transparent",
        r"^answer: internal/ui/service-topology \.(Up|Down)streams( rows|\..*)$",
        holds=_is_left_out_of_the_topology,
    ),
    Documented(
        "protocol/mesh.md",
        "| Intentions by source (`match`, `check`) | ignore the source's letter case, and hold for a service with a",
        r"^answer: connect/intentions/(match \.\*( rows)?|check \.Allowed)$",
        holds=_is_missed_by_source,
    ),
]


def explanation(found: Difference, steps: Steps) -> Documented | None:
    """The exception that covers a difference, if any. The last step has brought it about."""
    matching = (
        each for each in EXCEPTIONS if re.search(each.kind, found.kind) and re.search(each.cause, str(steps[-1]))
    )
    return next((each for each in matching if each.holds(found, steps)), None)


def unexplained(found: Sequence[Difference], steps: Steps) -> list[Difference]:
    """Of the differences after one step. A row that differs on purpose may have another ModifyIndex too."""
    covered = {each.read for each in found if explanation(each, steps)}
    return [
        each
        for each in found
        if not explanation(each, steps) and not (each.read in covered and each.where.endswith("ModifyIndex"))
    ]
