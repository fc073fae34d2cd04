"""Compares the files in `policies/` and `roles/` with the cluster's ACL policies and roles."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from pyconsul_agent.acl import identities
from pyconsul_agent.acl.review import review
from pyconsul_agent.api import command_calls
from pyconsul_agent.api.acl import ACL
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.rights import allowed
from pyconsul_agent.cli.settings import cluster
from pyconsul_agent.cli.settings.cluster import Document
from pyconsul_agent.cli.settings.directory import POLICIES, ROLES, Directory, File
from pyconsul_agent.cli.settings.steps import CREATE, DELETE, UPDATE, Change, Conflict, Plan, Step, json_file
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.record import replace
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole
from pyconsul_agent.wire.go import documents, gojson, mapstructure

META_SUFFIX = ".meta.json"
"""The suffix of the optional file with a policy's description and datacenters."""
META_FIELDS = ("Description", "Datacenters")
ROLE_FIELDS = ("Name", "Description", "Policies", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies")
BAD_FILE = (DecodeError, ValueError, RPCError)

Written = dict[str, tuple[File, Document]]
"""Files and their documents, keyed by lowercase name because servers ignore case."""


@dataclass
class AccessFiles:
    """The policies and roles defined in a settings directory."""

    policies: Written = field(default_factory=dict)
    roles: Written = field(default_factory=dict)


def read_files(directory: Directory, errors: list[str]) -> AccessFiles:
    """Parse the policy and role files, adding a message to `errors` for each invalid file."""
    found = AccessFiles()
    metas = [file for file in directory.files[POLICIES] if file.name.endswith(META_SUFFIX)]
    _read_each([file for file in directory.files[POLICIES] if file not in metas], _policy, found.policies, errors)
    _read_each(directory.files[ROLES], _role, found.roles, errors)
    for file in metas:
        name = file.name.removesuffix(META_SUFFIX)
        try:
            if name.lower() not in found.policies:
                raise ValueError(f"there is no valid file with the rules of the policy {name}")
            found.policies[name.lower()][1].update(_policy_meta(file))
        except BAD_FILE as error:
            errors.append(file.error(error))
    return found


def _read_each(files: list[File], parse: Callable[[File, str], Document], into: Written, errors: list[str]) -> None:
    for file in files:
        name = file.name.rpartition(".")[0]
        try:
            if name.lower() in into:
                raise ValueError(f"{name} is also defined in {into[name.lower()][0].shown}")
            into[name.lower()] = file, parse(file, name)
        except BAD_FILE as error:
            errors.append(file.error(error))


def _policy(file: File, name: str) -> Document:
    if not identities.POLICY_NAME.fullmatch(name):
        raise ValueError("a policy name may only contain letters, digits, -, _ and one slash")
    return {"Name": name, "Rules": file.text()}


def _document(file: File) -> Document:
    """Parse a file into an object. Its keys may be spelled as `ServiceName` or as `service_name`."""
    doubts: list[str] = []
    document = documents.read(file.text(), "hcl", doubts)
    if doubts or not isinstance(document, dict):
        raise ValueError(doubts[0] if doubts else "the file must contain an object")
    plain: Document = _without_underscores(document)
    return plain


def _without_underscores(value: Any) -> Any:
    if isinstance(value, dict):
        return {key.replace("_", "").lower(): _without_underscores(each) for key, each in value.items()}
    return [_without_underscores(each) for each in value] if isinstance(value, list) else value


def _policy_meta(file: File) -> Document:
    document = _document(file)
    if unknown := sorted(document.keys() - map(str.lower, META_FIELDS)):
        raise ValueError(f'unknown key "{unknown[0]}"; the keys are {" and ".join(META_FIELDS)}')
    policy, _ = mapstructure.decode(ACLPolicy, document)
    return {"Description": policy.description, "Datacenters": list(policy.datacenters or ())}


def _role(file: File, name: str) -> Document:
    if not identities.ROLE_NAME.fullmatch(name):
        raise ValueError("a role name may only contain letters, digits, - and _")
    role = canonical_role({"name": name, **_document(file)})
    if role["Name"] != name:
        raise ValueError(f'the role\'s "Name" must match its file name, {name}')
    return role


def canonical_role(given: Document) -> Document:
    """Normalize a role for export and comparison, referring to its policies by name. Raises ValueError or RPCError."""
    document = _without_underscores(given)
    if isinstance(links := document.get("policies"), list):
        document["policies"] = [{"name": link} if isinstance(link, str) else link for link in links]
    role, unused = mapstructure.decode(ACLRole, document)
    if unused:
        raise ValueError(f'unknown key "{unused[0]}"')
    if not all(link.name for link in role.policies or ()):
        raise ValueError('each entry in "Policies" must have a name')
    role = replace(
        role,
        service_identities=identities.service_identities(role.service_identities, "role"),
        node_identities=identities.node_identities(role.node_identities, "role"),
        templated_policies=identities.templated_policies(role.templated_policies),
    )
    shown = json.loads(gojson.encode(role))
    shown["Policies"] = sorted({link.name for link in role.policies or ()}, key=str.lower)
    return {name: shown[name] for name in ROLE_FIELDS if shown.get(name)}


def stored_role(role: Document) -> Document:
    """Normalize a role read from the cluster with `canonical_role`. Raises APIError."""
    try:
        return canonical_role({name: role.get(name) for name in ROLE_FIELDS})
    except BAD_FILE as error:
        raise APIError(f"the role {role['Name']} cannot be read by this version: {error}") from None


def policy_meta(policy: Document) -> Document:
    """Return the non-empty policy fields that are stored separately from the rules file."""
    return {name: policy[name] for name in META_FIELDS if policy.get(name)}


def plain_rules(policy: Document) -> str:
    """Return a policy's rules as they are read from a file."""
    return File("", "", policy["Rules"].encode(errors="replace")).text()


def _policy_text(policy: Document) -> bytes:
    head = "".join(f"# {name}: {json.dumps(value)}\n" for name, value in policy_meta(policy).items())
    return (head + plain_rules(policy)).encode()


def plan_access(api: API, files: AccessFiles, plan: Plan, *, prune: bool) -> None:
    """Add the steps for policies and roles to the plan. Raises APIError."""
    if not (files.policies or files.roles):
        return
    if not allowed(api, [("acl", "", "read")])[0]:
        plan.errors.append("The directory has policies or roles, but the token lacks acl:read")
        return
    if (listed := cluster.read_policies(api)) is None:
        plan.errors.append("The directory has policies or roles, but ACLs are disabled in this cluster")
        return
    policies = {each["Name"].lower(): each for each in listed}
    roles = {each["Name"].lower(): each for each in cluster.read_roles(api)}
    steps_before = len(plan.steps)
    for name, (file, policy) in files.policies.items():
        _plan_policy(api, file, policy, policies.get(name), plan)
    pruned = _plan_deletions(api, files, policies, roles, plan) if prune else set()
    spellings = {name: each["Name"] for name, each in policies.items() if name not in pruned}
    spellings |= {name: policy["Name"] for name, (_, policy) in files.policies.items()}
    for name, (file, role) in files.roles.items():
        _plan_role(api, file, role, roles.get(name), spellings, plan)
    if len(plan.steps) > steps_before and not allowed(api, [("acl", "", "write")])[0]:
        plan.denials.append("Policies or roles differ, but the token lacks acl:write")


def _plan_policy(api: API, file: File, written: Document, stored: Document | None, plan: Plan) -> None:
    policy = {**policy_meta(stored or {}), **written}
    if stored is not None and (stored["Name"], _policy_text(stored)) == (policy["Name"], _policy_text(policy)):
        plan.unchanged += 1
        return
    try:
        if (stored is not None and cluster.is_builtin(stored)) or policy["Name"].lower().startswith("builtin/"):
            raise RPCError("this policy is built in, and cannot be changed")
        plan.notes += map(file.error, review(policy["Rules"]))
    except RPCError as error:
        plan.errors.append(file.error(error))
    old = b"" if stored is None else _policy_text(stored)
    change = Change(CREATE if stored is None else UPDATE, "policy", policy["Name"], old, _policy_text(policy))
    plan.writes.append(Step([change], partial(_perform, api, change, policy, stored)))


def _plan_role(
    api: API, file: File, role: Document, stored: Document | None, policies: dict[str, str], plan: Plan
) -> None:
    links = role.get("Policies", ())
    plan.errors += (file.error(f'there is no policy "{name}"') for name in links if name.lower() not in policies)
    if links:
        role = {**role, "Policies": [policies.get(name.lower(), name) for name in links]}
    if stored is not None and stored_role(stored) == role:
        plan.unchanged += 1
        return
    old = b"" if stored is None else json_file(stored_role(stored))
    change = Change(CREATE if stored is None else UPDATE, "role", role["Name"], old, json_file(role))
    body = {**role, "Policies": [{"Name": name} for name in role.get("Policies", ())]}
    plan.writes.append(Step([change], partial(_perform, api, change, body, stored)))


def _plan_deletions(
    api: API, files: AccessFiles, policies: dict[str, Document], roles: dict[str, Document], plan: Plan
) -> set[str]:
    """Add the steps that delete roles and policies without a file, and return the names of those policies."""
    old_roles = [role for name, role in roles.items() if files.roles and name not in files.roles]
    surplus = [policy for name, policy in policies.items() if files.policies and name not in files.policies]
    old_policies = [policy for policy in surplus if not cluster.is_builtin(policy)]
    if not (old_roles or old_policies):
        return set()
    token = api.json(call(ACL.own_token))
    needed = {link["ID"]: "the token used by this command" for link in _links(token)}
    for name, role in roles.items():
        if name not in files.roles and role not in old_roles:
            needed |= {link["ID"]: f"the role {role['Name']}" for link in role.get("Policies") or ()}
    changes = [(Change(DELETE, "role", role["Name"], json_file(stored_role(role))), role) for role in old_roles]
    changes += [(Change(DELETE, "policy", policy["Name"], _policy_text(policy)), policy) for policy in old_policies]
    users = Counter(link["ID"] for each in api.json(call(ACL.tokens)) or () for link in _links(each))
    for change, stored in changes:
        if count := users[stored["ID"]]:
            plan.notes.append(
                f"Warning: pruning {change} detaches it from {count} token(s). Recreating it will not reattach it"
            )
        if stored["ID"] in needed:
            plan.errors.append(f"Cannot prune {change}: {needed[stored['ID']]} uses it")
        plan.deletions.append(Step([change], partial(_perform, api, change, None, stored)))
    return {policy["Name"].lower() for policy in old_policies}


def _links(token: Document) -> list[Document]:
    """Return a token's policies and roles."""
    return [link for name in ("Policies", "Roles") for link in token.get(name) or ()]


def _perform(api: API, change: Change, body: Document | None, stored: Document | None) -> None:
    """Write or delete one object.

    The API has no check-and-set for ACLs, so the object's index is rechecked just before the write.
    """
    try:
        if stored is None:
            api.body(command_calls.acl_object("PUT", change.kind, "", body))
            return
        present = api.json(command_calls.acl_object("GET", change.kind, stored["ID"]), absent=404)
        if present is None or present["ModifyIndex"] != stored["ModifyIndex"]:
            raise Conflict(str(change))
        api.body(command_calls.acl_object("DELETE" if body is None else "PUT", change.kind, stored["ID"], body))
    except APIError as error:
        if "already exists" in str(error):
            raise Conflict(str(change)) from None
        raise
