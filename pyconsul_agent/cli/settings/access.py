"""Compares the files in `policies/` and `roles/` with the cluster's ACL policies and roles."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

from pyconsul_agent.acl import identities
from pyconsul_agent.acl.review import has_effect, lint_policy
from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.rights import check_permissions
from pyconsul_agent.cli.settings import cluster
from pyconsul_agent.cli.settings.cluster import Document
from pyconsul_agent.cli.settings.directory import POLICIES, ROLES, Directory, File
from pyconsul_agent.cli.settings.scope import Scope
from pyconsul_agent.cli.settings.steps import (
    CREATE,
    DELETE,
    UPDATE,
    Change,
    Conflict,
    Plan,
    Step,
    encode_json_file,
    format_names,
)
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole
from pyconsul_agent.wire.go import documents, gojson, mapstructure

META_SUFFIX = ".meta.json"
"""The suffix of the optional file with a policy's description and datacenters."""
META_FIELDS = ("Description", "Datacenters")
ROLE_GRANTS = ("Policies", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies")
ROLE_FIELDS = ("Name", "Description", *ROLE_GRANTS)
PARSE_ERRORS = (DecodeError, ValueError, RPCError)

ParsedFiles = dict[str, tuple[File, Document]]
"""Files and their documents, keyed by lowercase name because servers ignore case."""


@dataclass
class AccessFiles:
    """The policies and roles defined in a settings directory."""

    policies: ParsedFiles = field(default_factory=dict)
    roles: ParsedFiles = field(default_factory=dict)


def read_files(directory: Directory, errors: list[str]) -> AccessFiles:
    """Parse the policy and role files, adding a message to `errors` for each invalid file."""
    access_files = AccessFiles()
    meta_files = [file for file in directory.files[POLICIES] if file.name.endswith(META_SUFFIX)]
    _read_each(
        [file for file in directory.files[POLICIES] if not file.name.endswith(META_SUFFIX)],
        _parse_policy,
        access_files.policies,
        errors,
    )
    _read_each(directory.files[ROLES], _parse_role, access_files.roles, errors)
    for file in meta_files:
        name = file.name.removesuffix(META_SUFFIX)
        try:
            if name.lower() not in access_files.policies:
                raise ValueError(f"there is no valid file with the rules of the policy {name}")
            access_files.policies[name.lower()][1].update(_parse_policy_meta(file))
        except PARSE_ERRORS as error:
            errors.append(file.error(error))
    return access_files


def _read_each(
    files: list[File], parse: Callable[[File, str], Document], parsed_files: ParsedFiles, errors: list[str]
) -> None:
    for file in files:
        name = file.name.rpartition(".")[0]
        try:
            if name.lower() in parsed_files:
                raise ValueError(f"{name} is also defined in {parsed_files[name.lower()][0].display_path}")
            parsed_files[name.lower()] = file, parse(file, name)
        except PARSE_ERRORS as error:
            errors.append(file.error(error))


def _parse_policy(file: File, name: str) -> Document:
    if not identities.POLICY_NAME_PATTERN.fullmatch(name):
        raise ValueError("a policy name may only contain letters, digits, -, _ and one slash")
    return {"Name": name, "Rules": file.text()}


def _parse_document(file: File) -> Document:
    """Parse a file into an object. Its keys may be spelled as `ServiceName` or as `service_name`."""
    warnings: list[str] = []
    document = documents.read(file.text(), "hcl", warnings)
    if warnings or not isinstance(document, dict):
        raise ValueError(warnings[0] if warnings else "the file must contain an object")
    clean_document: Document = _without_underscores(document)
    return clean_document


def _without_underscores(value: Any) -> Any:
    if isinstance(value, dict):
        return {key.replace("_", "").lower(): _without_underscores(item) for key, item in value.items()}
    return [_without_underscores(item) for item in value] if isinstance(value, list) else value


def _parse_policy_meta(file: File) -> Document:
    document = _parse_document(file)
    if unknown_keys := sorted(document.keys() - map(str.lower, META_FIELDS)):
        raise ValueError(f'unknown key "{unknown_keys[0]}"; the keys are {" and ".join(META_FIELDS)}')
    policy, _ = mapstructure.decode(ACLPolicy, document)
    return {"Description": policy.description, "Datacenters": list(policy.datacenters or ())}


def _parse_role(file: File, name: str) -> Document:
    if not identities.ROLE_NAME_PATTERN.fullmatch(name):
        raise ValueError("a role name may only contain letters, digits, - and _")
    role = canonical_role({"name": name, **_parse_document(file)})
    if role["Name"] != name:
        raise ValueError(f'the role\'s "Name" must match its file name, {name}')
    return role


def canonical_role(raw_role: Document) -> Document:
    """Normalize a role for export and comparison, referring to its policies by name. Raises ValueError or RPCError."""
    document = _without_underscores(raw_role)
    if isinstance(links := document.get("policies"), list):
        document["policies"] = [{"name": link} if isinstance(link, str) else link for link in links]
    role, unused_keys = mapstructure.decode(ACLRole, document)
    if unused_keys:
        raise ValueError(f'unknown key "{unused_keys[0]}"')
    if not all(link.name for link in role.policies or ()):
        raise ValueError('each entry in "Policies" must have a name')
    role = replace(
        role,
        service_identities=identities.service_identities(role.service_identities, "role"),
        node_identities=identities.node_identities(role.node_identities, "role"),
        templated_policies=identities.templated_policies(role.templated_policies),
    )
    role_document = json.loads(gojson.encode(role))
    role_document["Policies"] = sorted({link.name for link in role.policies or ()}, key=str.lower)
    return {name: role_document[name] for name in ROLE_FIELDS if role_document.get(name)}


def stored_role(role: Document) -> Document:
    """Normalize a role read from the cluster with `canonical_role`. Raises APIError."""
    try:
        return canonical_role({name: role.get(name) for name in ROLE_FIELDS})
    except PARSE_ERRORS as error:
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


class _Planner:
    """Plans the changes to policies and roles. `policies` and `roles` are the stored ones, keyed by lowercase name."""

    def __init__(self, api: API, plan: Plan, policies: list[Document], *, force: bool) -> None:
        self._api = api
        self._plan = plan
        self._force = force
        self.policies = {policy["Name"].lower(): policy for policy in policies}
        self.roles = {role["Name"].lower(): role for role in cluster.read_roles(api)}

    @cached_property
    def _tokens_by_used_id(self) -> dict[str, list[Document]]:
        return _by_id(self._api.json(call(ACL.tokens)) or [], self._used_ids)

    @cached_property
    def _own_token(self) -> Document:
        token: Document = self._api.json(call(ACL.own_token))
        return token

    @cached_property
    def _policy_ids_by_role(self) -> dict[str, set[str]]:
        return {role["ID"]: _linked_ids(role) for role in self.roles.values()}

    def _used_ids(self, token: Document) -> set[str]:
        """Return the IDs of the policies and roles that a token has, directly or through one of its roles."""
        linked_ids = _linked_ids(token)
        return linked_ids.union(*(self._policy_ids_by_role.get(linked_id, ()) for linked_id in linked_ids))

    def _require_force_if_used(self, verb: str, change: Change, stored_object: Document) -> None:
        """Refuse to prune or empty a policy or role that tokens use, unless -force was given."""
        token_names = [_token_name(token) for token in self._tokens_by_used_id.get(stored_object["ID"], ())]
        if not token_names:
            return
        if stored_object["ID"] in self._used_ids(self._own_token):
            self._plan.errors.append(f"Cannot {verb} {change}: the token used by this command uses it")
            return
        impact_message = f"that takes permissions from {len(token_names)} token(s): {format_names(token_names)}"
        if change.action == DELETE:
            impact_message += ". Creating it again does not give them back"
        if self._force:
            self._plan.notes.append(f"Warning: -force allows this run to {verb} {change}, although {impact_message}")
        else:
            self._plan.denials.append(f"Cannot {verb} {change} without -force, because {impact_message}")

    def write_policy(self, file: File, desired_policy: Document) -> None:
        plan = self._plan
        stored_policy = self.policies.get(desired_policy["Name"].lower())
        policy = {**policy_meta(stored_policy or {}), **desired_policy}
        if stored_policy is not None and (stored_policy["Name"], _policy_text(stored_policy)) == (
            policy["Name"],
            _policy_text(policy),
        ):
            plan.unchanged += 1
            return
        old_content = b"" if stored_policy is None else _policy_text(stored_policy)
        change = Change(
            CREATE if stored_policy is None else UPDATE, "policy", policy["Name"], old_content, _policy_text(policy)
        )
        try:
            if (stored_policy is not None and cluster.is_builtin(stored_policy)) or policy["Name"].lower().startswith(
                "builtin/"
            ):
                raise RPCError("this policy is built in, and cannot be changed")
            warnings = lint_policy(policy["Rules"])
            plan.notes += map(file.error, warnings)
            if not has_effect(policy["Rules"]):
                if warnings:
                    raise RPCError("none of the policy's rules has any effect")
                if stored_policy is not None:
                    self._require_force_if_used("empty", change, stored_policy)
                if not self._force:
                    raise RPCError("the policy has no rules. If that is intended, pass -force")
        except RPCError as error:
            plan.errors.append(file.error(error))
        plan.writes.append(Step([change], partial(_apply_change, self._api, change, policy, stored_policy)))

    def write_role(self, file: File, role: Document, policies: dict[str, str]) -> None:
        """Plan a role. `policies` maps the lowercase names of the policies that will exist to their spelling."""
        plan = self._plan
        existing_role = self.roles.get(role["Name"].lower())
        links = role.get("Policies", ())
        plan.errors += (file.error(f'there is no policy "{name}"') for name in links if name.lower() not in policies)
        if links:
            role = {**role, "Policies": [policies.get(name.lower(), name) for name in links]}
        if existing_role is not None and stored_role(existing_role) == role:
            plan.unchanged += 1
            return
        old_content = b"" if existing_role is None else encode_json_file(stored_role(existing_role))
        change = Change(
            CREATE if existing_role is None else UPDATE, "role", role["Name"], old_content, encode_json_file(role)
        )
        if (
            existing_role is not None
            and any(map(existing_role.get, ROLE_GRANTS))
            and not any(map(role.get, ROLE_GRANTS))
        ):
            self._require_force_if_used("empty", change, existing_role)
        body = {**role, "Policies": [{"Name": name} for name in role.get("Policies", ())]}
        plan.writes.append(Step([change], partial(_apply_change, self._api, change, body, existing_role)))

    def prune(self, files: AccessFiles, scope: Scope, *, is_stated: bool) -> set[str]:
        """Plan the deletion of the roles and policies without a file, and return the names of those policies."""
        roles = [role for name, role in self.roles.items() if name not in files.roles]
        policies = [policy for name, policy in self.policies.items() if name not in files.policies]
        policies = [policy for policy in policies if not cluster.is_builtin(policy)]
        other_roles = [role for role in roles if not scope.owns_role(role["Name"])]
        if not is_stated:
            self._plan.record_unpruned("roles", (role["Name"] for role in other_roles))
            names = (policy["Name"] for policy in policies)
            self._plan.record_unpruned("policies", (name for name in names if not scope.owns_policy(name)))
        for role in roles:
            if scope.owns_role(role["Name"]):
                self._plan_deletion(Change(DELETE, "role", role["Name"], encode_json_file(stored_role(role))), role)
        policies = [policy for policy in policies if scope.owns_policy(policy["Name"])]
        other_roles_by_policy = _by_id(other_roles, _linked_ids)
        for policy in policies:
            change = Change(DELETE, "policy", policy["Name"], _policy_text(policy))
            for role in other_roles_by_policy.get(policy["ID"], ()):
                self._plan.errors.append(f"Cannot prune {change}: the role {role['Name']} uses it")
            self._plan_deletion(change, policy)
        return {policy["Name"].lower() for policy in policies}

    def _plan_deletion(self, change: Change, stored_object: Document) -> None:
        self._require_force_if_used("prune", change, stored_object)
        self._plan.deletions.append(Step([change], partial(_apply_change, self._api, change, None, stored_object)))


def plan_access(
    api: API, files: AccessFiles, scope: Scope, plan: Plan, *, prune: bool, force: bool, is_stated: bool
) -> None:
    """Add the steps for policies and roles to the plan. `is_stated` is True if a manifest gave the scope.

    Raises APIError.
    """
    has_files = bool(files.policies or files.roles)
    owns_any = bool(scope.policies or scope.roles)
    if not (has_files or prune) or (is_stated and not owns_any):
        return
    if not check_permissions(api, [("acl", "", "read")])[0]:
        if owns_any:
            plan.deny("The directory owns policies or roles, but the token lacks acl:read", blocks_dry_run=True)
        return
    policies = cluster.read_policies(api, scope)
    if policies is None:
        if has_files:
            plan.errors.append("The directory has policies or roles, but ACLs are disabled in this cluster")
        return
    planner = _Planner(api, plan, policies, force=force)
    prior_step_count = len(plan.steps)
    for file, policy in files.policies.values():
        planner.write_policy(file, policy)
    pruned_names = planner.prune(files, scope, is_stated=is_stated) if prune else set()
    spellings = {name: policy["Name"] for name, policy in planner.policies.items() if name not in pruned_names}
    spellings |= {name: policy["Name"] for name, (_, policy) in files.policies.items()}
    for file, role in files.roles.values():
        planner.write_role(file, role, spellings)
    if len(plan.steps) > prior_step_count and not check_permissions(api, [("acl", "", "write")])[0]:
        plan.deny("Policies or roles differ, but the token lacks acl:write", blocks_dry_run=False)


def _linked_ids(holder: Document) -> set[str]:
    """Return the IDs of the policies and roles that a token or role has."""
    return {link["ID"] for name in ("Policies", "Roles") for link in holder.get(name) or ()}


def _by_id(holders: list[Document], ids_of: Callable[[Document], set[str]]) -> dict[str, list[Document]]:
    """Group tokens or roles under each of the IDs that `ids_of` returns for them."""
    groups: dict[str, list[Document]] = {}
    for holder in holders:
        for linked_id in ids_of(holder):
            groups.setdefault(linked_id, []).append(holder)
    return groups


def _token_name(token: Document) -> str:
    return f"{token['AccessorID']} ({token['Description']})" if token.get("Description") else str(token["AccessorID"])


def _apply_change(api: API, change: Change, body: Document | None, stored_object: Document | None) -> None:
    """Write or delete one object.

    The API has no check-and-set for ACLs, so the object is read again just before the write.
    """
    try:
        if stored_object is None:
            api.body(command_calls.acl_object("PUT", change.kind, "", body))
            return
        if _has_changed(api, change.kind, stored_object):
            raise Conflict(str(change))
        api.body(command_calls.acl_object("DELETE" if body is None else "PUT", change.kind, stored_object["ID"], body))
    except APIError as error:
        if has_code(error, ErrorCode.ALREADY_EXISTS):
            raise Conflict(str(change)) from None
        # Consul 1.10 reports a deleted policy in the same words as an unknown token.
        if has_code(error, ErrorCode.UNKNOWN_TOKEN) and check_permissions(api, [("acl", "", "read")])[0]:
            raise Conflict(str(change)) from None
        raise


def _has_changed(api: API, kind: str, stored_object: Document) -> bool:
    """Return whether a policy or role has changed or gone since the plan read it. Raises APIError."""
    read = command_calls.acl_object("GET", kind, stored_object["ID"])
    compared_field = "ModifyIndex"
    # In a secondary datacenter, the plan read a replica, which may lag behind and has its own indexes.
    if primary := api.json(call(ACL.replication)).get("SourceDatacenter"):
        read = read.with_query({"dc": primary})
        compared_field = "Hash"
    current_row = api.json(read, absent=404)
    return current_row is None or current_row[compared_field] != stored_object[compared_field]
