# Made by scripts/reference; do not edit.
# fmt: off
# ruff: noqa: D204, D209, E501, I001, UP043
"""The operations of the client in their blocking form, for editors."""

from collections.abc import Generator, Iterable, Mapping, Sequence
from pyconsul_agent.api.calls import Options, ReadOptions
from pyconsul_agent.api.client import Calls
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints.acl import ACL, Grants
from pyconsul_agent.api.endpoints.acl_rows import AuthMethod, BindingRule, Policy, Role, Token
from pyconsul_agent.api.endpoints.agent import LocalAgent, LocalHealth, Member
from pyconsul_agent.api.endpoints.catalog import Catalog, CatalogService, NodeServices
from pyconsul_agent.api.endpoints.changes import Change, ChangeOptions, Changes, ConfigVersion, Rollback, Version
from pyconsul_agent.api.endpoints.checks import Check
from pyconsul_agent.api.endpoints.events import Event, Events
from pyconsul_agent.api.endpoints.health import Health, HealthCheck, Instance, Node, ServiceInfo, Status
from pyconsul_agent.api.endpoints.kv import KV
from pyconsul_agent.api.endpoints.kv_calls import Entry, Expiry
from pyconsul_agent.api.endpoints.mesh import CA, ConfigEntries, Intention, Intentions, Leaf, Root
from pyconsul_agent.api.endpoints.operator import Keyring, Operator, RaftServer, Snapshots
from pyconsul_agent.api.endpoints.peerings import Peering, Peerings
from pyconsul_agent.api.endpoints.queries import PreparedQuery, Queries, QueryOptions, QueryResult
from pyconsul_agent.api.endpoints.sessions import Session, Sessions
from pyconsul_agent.api.endpoints.txn import Txn, TxnResult
from pyconsul_agent.api.operations import Blocking
from pyconsul_agent.api.rows import Document
from typing import Literal, Unpack

class BlockingKV(KV[Blocking]):
    """Operations on the key-value store. Available as `consul.kv`."""
    def get(self, key: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the value of `key` as text, or None if it does not exist. For binary values, see `entry`."""
    def entry(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Return the entry for `key`, including its index, flags and session, or None if it does not exist."""
    def entries(self, prefix: str='', *, limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[Entry]:
        """List the entries whose keys start with `prefix`, sorted by key.

        To paginate, set `limit` to the page size and `after` to the last key of the previous page."""
    def keys(self, prefix: str='', *, separator: str='', limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[str]:
        """List the key names that start with `prefix`.

        With `separator`, names are cut off after the first separator that follows the prefix, like a directory listing.
        Use `limit` and `after` to paginate."""
    def history(self, key: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[Version]:
        """Return the last `limit` versions of `key`, oldest first.

        The `kv keep` command controls which earlier values are retained."""
    def rollback(self, key: str, index: int, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Restore `key` to the version at `index` by writing it as a new version.

        Returns False if the key is modified concurrently, or if `cas` is given and does not match the key's current
        index (0 for a missing key). Raises NotFound if the version was not retained, or LockConflict if a session has
        locked the key."""
    def rollback_tree(self, prefix: str, index: int, *, dry_run: bool=False, cas: int | None=None, history: str='', **options: Unpack[Options]) -> Rollback:
        """Atomically restore the keys under `prefix` to their state at `index`, skipping locked keys.

        To apply the plan from a dry run, pass its `index` as `cas`. If the rollback is refused, the result is falsy and
        its `reason` explains why. Raises ChangesGone if the journal does not reach back to `index`."""
    def forget(self, key: str, *, recurse: bool=False, **options: Unpack[Options]) -> list[str]:
        """Erase the values of `key` from every server's journal. With `recurse`, `key` is treated as a prefix.

        Returns the names of the servers that have not confirmed the erasure."""
    def put(self, key: str, value: str | bytes, *, cas: int | None=None, flags: int=0, expire_after: Duration | None=None, **options: Unpack[Options]) -> bool:
        """Set the value of `key`, and return whether it was written.

        With `cas`, the write succeeds only if the key's index still equals `cas`. Use `cas=0` to write only if the key
        does not exist.

        With `expire_after`, the key is deleted after that time; without it, the key becomes permanent. If the agent or
        a server does not support expiry, nothing is written and APIError is raised."""
    def expiry(self, key: str, **options: Unpack[ReadOptions]) -> Expiry | None:
        """Return when `key` expires, or None if it is permanent or does not exist."""
    def acquire(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and lock it for a session.

        Returns False if another session holds the lock. Most programs should use `consul.lock` instead."""
    def release(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and unlock it. Returns False if the session does not hold the lock."""
    def delete(self, key: str, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Delete `key` if it exists. With `cas`, return False instead if the key's index no longer equals `cas`."""
    def clear(self, prefix: str='', **options: Unpack[Options]) -> None:
        """Remove every key that begins with `prefix`."""
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> Generator[Entry | None, None, None]:
        """Yield the entry for `key` immediately and after each change, or None if the key does not exist.

        The watch survives Consul restarts."""
    def watch_entries(self, prefix: str='', **options: Unpack[ReadOptions]) -> Generator[list[Entry], None, None]:
        """Yield the list of entries under `prefix` immediately and after each change."""

class BlockingHealth(Health[Blocking]):
    """Health queries for service instances and checks. Available as `consul.health`."""
    def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, near: str='', node_meta: Mapping[str, str] | None=None, via: Literal['service', 'connect', 'ingress']='service', **options: Unpack[ReadOptions]) -> list[Instance]:
        """List the instances of a service that have all the given tags. By default, only passing ones are included.

        `near` sorts them by distance from a node; use "_agent" for the local node. `via="connect"` returns the
        service's mutual TLS endpoints instead, and `via="ingress"` returns its ingress gateways."""
    def service_checks(self, service: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of every instance of a service."""
    def node_checks(self, node: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of a node and of its services."""
    def checks(self, status: Status | None=None, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks in the datacenter, optionally filtered by status."""

class BlockingLocalAgent(LocalAgent[Blocking]):
    """Operations on the local agent. Available as `consul.agent`.

    Services and checks that are registered with the agent appear in the catalog after a short delay."""
    def register(self, name: str, *, port: int=0, address: str='', id: str='', tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Register a service, replacing any service with the same `id` (which defaults to the name).

        The service remains registered until you call `deregister`. Use `extra` to pass additional fields by their
        Consul names, such as `Weights`, `Connect`, `Kind`, `Proxy` or `TaggedAddresses`."""
    def deregister(self, id: str, **options: Unpack[Options]) -> None:
        """Deregister a service and its checks. Does nothing if the service does not exist."""
    def services(self, **options: Unpack[ReadOptions]) -> Mapping[str, ServiceInfo]:
        """Return the agent's services by ID."""
    def service(self, id: str, **options: Unpack[ReadOptions]) -> ServiceInfo | None:
        """Return the local service with the given ID, or None if it does not exist."""
    def health(self, id: str, **options: Unpack[ReadOptions]) -> LocalHealth | None:
        """Return the health of a local service, or None if it does not exist.

        This works even if no server is reachable."""
    def health_by_name(self, name: str, **options: Unpack[ReadOptions]) -> list[LocalHealth]:
        """Return the health of all local instances of a service."""
    def register_check(self, name: str, check: Check, *, service_id: str='', **options: Unpack[Options]) -> None:
        """Add a check to a service, or to the node if `service_id` is omitted. The check ID defaults to `name`."""
    def deregister_check(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a check; it is not an error if it does not exist."""
    def update_check(self, id: str, status: Status, output: str='', **options: Unpack[Options]) -> None:
        """Set the status of a TTL check, and reset its TTL."""
    def checks(self, **options: Unpack[ReadOptions]) -> Mapping[str, HealthCheck]:
        """Return the agent's checks by ID."""
    def maintenance(self, enable: bool, *, service_id: str | None=None, reason: str='', **options: Unpack[Options]) -> None:
        """Enable or disable maintenance mode for a service, or for the whole node if `service_id` is omitted.

        Services in maintenance mode are excluded from service discovery."""
    def info(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's configuration and statistics.

        For example, `info["Config"]["NodeName"]` is its node name."""
    def host(self, **options: Unpack[ReadOptions]) -> Document:
        """Return memory, CPU and disk information about the agent's host."""
    def version(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's version and build."""
    def metrics(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's metrics for the last complete interval."""
    def members(self, *, wan: bool=False, **options: Unpack[ReadOptions]) -> list[Member]:
        """List the members of the agent's LAN or WAN pool."""
    def join(self, address: str, *, wan: bool=False, **options: Unpack[Options]) -> None:
        """Make the agent join a cluster by contacting the member at `address`."""
    def leave(self, **options: Unpack[Options]) -> None:
        """Make the agent leave its cluster and stop."""
    def force_leave(self, node: str, *, prune: bool=False, **options: Unpack[Options]) -> None:
        """Mark a failed member as left. With `prune`, remove it from the member list entirely."""
    def reload(self, **options: Unpack[Options]) -> None:
        """Reload the agent's configuration."""
    def set_token(self, kind: Literal['default', 'agent', 'agent_recovery', 'replication', 'config_file_service_registration'], secret: str, **options: Unpack[Options]) -> None:
        """Set one of the agent's own tokens."""

class BlockingCatalog(Catalog[Blocking]):
    """Operations on the catalog of nodes and services. Available as `consul.catalog`."""
    def datacenters(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the known datacenters, nearest first."""
    def nodes(self, *, near: str='', node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> list[Node]:
        """List all nodes."""
    def node(self, name: str, **options: Unpack[ReadOptions]) -> NodeServices | None:
        """Return a node and its services, or None if the node does not exist. `filter` applies to the services."""
    def services(self, *, node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> Mapping[str, tuple[str, ...]]:
        """Return a mapping from each service name to the tags of its instances."""
    def service(self, name: str, *, tag: str | Sequence[str]='', near: str='', node_meta: Mapping[str, str] | None=None, connect: bool=False, **options: Unpack[ReadOptions]) -> list[CatalogService]:
        """List the instances of a service, healthy or not.

        With `connect`, list the instances that accept mutual TLS connections for the service."""
    def gateway_services(self, gateway: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the services associated with an ingress or terminating gateway."""
    def register(self, node: str, address: str, *, service: str='', service_id: str='', port: int=0, tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, node_meta: Mapping[str, str] | None=None, status: Status | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Register a node that has no agent, such as a hosted database, and optionally a service on it.

        `status` adds a check with a fixed status. Passing network `checks` marks the node as external, so that agents
        with `external_checks` enabled run them. Use `extra` to pass additional request fields by their Consul names."""
    def deregister(self, node: str, *, service_id: str | None=None, check_id: str | None=None, **options: Unpack[Options]) -> None:
        """Remove a service, a check, or, if neither is given, the node with all its services and checks."""

class BlockingSessions(Sessions[Blocking]):
    """Operations on sessions. Available as `consul.sessions`."""
    def create(self, name: str='', *, ttl: Duration | None=None, behavior: Literal['release', 'delete']='release', lock_delay: Duration=15.0, node: str='', node_checks: Sequence[str]=('serfHealth',), service_checks: Sequence[str]=(), **options: Unpack[Options]) -> str:
        """Create a session and return its ID.

        The session is invalidated when one of its checks becomes critical, or between one and two times `ttl` after its
        last renewal. Its keys are then released or deleted, according to `behavior`, and cannot be acquired for
        `lock_delay`."""
    def renew(self, id: str, **options: Unpack[Options]) -> Session:
        """Reset a session's TTL. Raises NotFound if the session no longer exists."""
    def destroy(self, id: str, **options: Unpack[Options]) -> None:
        """Destroy a session. Does nothing if it no longer exists."""
    def get(self, id: str, **options: Unpack[ReadOptions]) -> Session | None:
        """Return the session with the given ID, or None if it does not exist."""
    def all(self, *, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Session]:
        """List the sessions in the datacenter, optionally filtered by node."""

class BlockingEvents(Events[Blocking]):
    """Operations on user events. Available as `consul.events`."""
    def fire(self, name: str, payload: str | bytes=b'', *, node: str='', service: str='', tag: str='', **options: Unpack[Options]) -> Event:
        """Send an event to the agents whose node, services and tags match these regular expressions."""
    def recent(self, name: str='', **options: Unpack[ReadOptions]) -> list[Event]:
        """List the last 256 events that this agent has received, oldest first, optionally only those with `name`."""

class BlockingQueries(Queries[Blocking]):
    """Operations on prepared queries. Available as `consul.queries`."""
    def create(self, name: str, service: str, **options: Unpack[QueryOptions]) -> str:
        """Create a query and return its ID. DNS serves it as `<name>.query.consul`."""
    def update(self, id: str, name: str, service: str, **options: Unpack[QueryOptions]) -> None:
        """Replace a query."""
    def delete(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a query."""
    def get(self, id: str, **options: Unpack[ReadOptions]) -> PreparedQuery | None:
        """Return the prepared query with the given ID, or None if it does not exist."""
    def all(self, **options: Unpack[ReadOptions]) -> list[PreparedQuery]:
        """List all queries."""
    def execute(self, query: str, *, near: str='', limit: int=0, **options: Unpack[ReadOptions]) -> QueryResult:
        """Run a query by its ID or name. Instances come in random order unless `near` is set. Raises NotFound."""
    def explain(self, query: str, **options: Unpack[ReadOptions]) -> PreparedQuery:
        """Return the query that a name resolves to, with its template filled in. Raises NotFound."""

class BlockingACL(ACL[Blocking]):
    """Operations on ACL tokens, policies, roles, auth methods and binding rules. Available as `consul.acl`."""
    def bootstrap(self, secret: str='', **options: Unpack[Options]) -> Token:
        """Create the first management token. This works only once."""
    def login(self, method: str, bearer_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> Token:
        """Exchange a credential that an auth method accepts, such as a JWT, for a token."""
    def logout(self, **options: Unpack[Options]) -> None:
        """Log out by deleting this client's token, which must have been created by `login`."""
    def replication(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the status of ACL replication from the primary datacenter."""
    def create_token(self, *, roles: Sequence[str]=(), local: bool=False, ttl: Duration | None=None, **options: Unpack[Grants]) -> Token:
        """Create a token, which expires after `ttl` if given. A `local` token is valid only in its datacenter."""
    def replace_token(self, accessor: str, *, roles: Sequence[str]=(), local: bool=False, **options: Unpack[Grants]) -> Token:
        """Replace a token's permissions. Its secret and expiry are kept, and `local` must not change."""
    def clone_token(self, accessor: str, *, description: str='', **options: Unpack[Options]) -> Token:
        """Create a token with the same permissions as the token with the given accessor ID."""
    def delete_token(self, accessor: str, **options: Unpack[Options]) -> None:
        """Delete the token with the given accessor ID."""
    def token(self, accessor: str, **options: Unpack[ReadOptions]) -> Token | None:
        """Return the token with the given accessor ID, or None if it does not exist."""
    def own_token(self, **options: Unpack[ReadOptions]) -> Token:
        """Return this client's token."""
    def tokens(self, *, policy_id: str='', role_id: str='', auth_method: str='', **options: Unpack[ReadOptions]) -> list[Token]:
        """List tokens, optionally filtered by policy, role or auth method."""
    def create_policy(self, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Create a policy; `rules` are HCL or JSON."""
    def replace_policy(self, id: str, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Replace a policy."""
    def delete_policy(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a policy."""
    def policy(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Policy | None:
        """Return the policy with the given name or ID, or None if it does not exist."""
    def policies(self, **options: Unpack[ReadOptions]) -> list[Policy]:
        """List all policies, without their rules."""
    def templates(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the templated policies by name."""
    def preview_template(self, template: str, name: str='', **options: Unpack[Options]) -> Policy:
        """Return the policy that a templated policy generates for the given `name` variable."""
    def create_role(self, name: str, **options: Unpack[Grants]) -> Role:
        """Create a role."""
    def replace_role(self, id: str, name: str, **options: Unpack[Grants]) -> Role:
        """Replace a role."""
    def delete_role(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a role."""
    def role(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Role | None:
        """Return the role with the given name or ID, or None if it does not exist."""
    def roles(self, **options: Unpack[ReadOptions]) -> list[Role]:
        """List all roles."""
    def create_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Create an auth method of a type such as "jwt" or "kubernetes".

        `config` and `extra` use Consul's field names."""
    def replace_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Replace an auth method."""
    def delete_auth_method(self, name: str, **options: Unpack[Options]) -> None:
        """Delete an auth method, along with its binding rules and tokens."""
    def auth_method(self, name: str, **options: Unpack[ReadOptions]) -> AuthMethod | None:
        """Return the auth method with the given name, or None if it does not exist."""
    def auth_methods(self, **options: Unpack[ReadOptions]) -> list[AuthMethod]:
        """List all auth methods, without their configuration."""
    def create_binding_rule(self, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Create a binding rule that grants an identity, role or policy to `method` logins that match `selector`."""
    def replace_binding_rule(self, id: str, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Replace a binding rule."""
    def delete_binding_rule(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a binding rule."""
    def binding_rule(self, id: str, **options: Unpack[ReadOptions]) -> BindingRule | None:
        """Return the binding rule with the given ID, or None if it does not exist."""
    def binding_rules(self, method: str='', **options: Unpack[ReadOptions]) -> list[BindingRule]:
        """List binding rules, optionally filtered by auth method."""

class BlockingIntentions(Intentions[Blocking]):
    """Operations on intentions. Available as `consul.intentions`. `put` and `delete` require Consul 1.9 or later."""
    def put(self, source: str, destination: str, action: Literal['allow', 'deny'] | None=None, *, permissions: Sequence[Document]=(), description: str='', **options: Unpack[Options]) -> None:
        """Create or replace the intention between two services.

        Pass either an `action`, or `permissions` that use Consul's field names."""
    def delete(self, source: str, destination: str, **options: Unpack[Options]) -> None:
        """Delete the intention between two services. Does nothing if it does not exist."""
    def get(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> Intention | None:
        """Return the intention with exactly this source and destination, or None if it does not exist."""
    def all(self, **options: Unpack[ReadOptions]) -> list[Intention]:
        """List all intentions, highest precedence first."""
    def matching(self, service: str, *, by: Literal['source', 'destination']='destination', **options: Unpack[ReadOptions]) -> list[Intention]:
        """List the intentions that apply to a service, in evaluation order."""
    def allows(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> bool:
        """Return whether `source` may connect to `destination`."""

class BlockingConfigEntries(ConfigEntries[Blocking]):
    """Operations on config entries. Available as `consul.config`.

    An entry is a mapping in the format that `consul config write` accepts: `{"Kind": ..., "Name": ...}`."""
    def put(self, entry: Document, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Create or replace a config entry, and return whether it was written.

        With `cas`, the write succeeds only if the entry's `ModifyIndex` still equals `cas`. Use `cas=0` to write only
        if the entry does not exist."""
    def get(self, kind: str, name: str, **options: Unpack[ReadOptions]) -> Document | None:
        """Return the config entry with the given kind and name, or None if it does not exist."""
    def all(self, kind: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the config entries of the given kind."""
    def delete(self, kind: str, name: str, **options: Unpack[Options]) -> None:
        """Remove an entry; it is not an error if it does not exist."""
    def history(self, kind: str, name: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[ConfigVersion]:
        """Return the last `limit` versions of a config entry from the change journal, oldest first."""
    def rollback(self, kind: str, name: str, index: int, **options: Unpack[Options]) -> bool:
        """Restore a config entry to the version at `index`.

        Returns False if the entry is modified concurrently. Raises NotFound if the journal does not have that version."""
    def discovery_chain(self, service: str, **options: Unpack[ReadOptions]) -> Document:
        """Return the compiled routers, splitters and resolvers of a service."""

class BlockingCA(CA[Blocking]):
    """Operations on the service mesh's certificate authority. Available as `consul.ca`."""
    def roots(self, **options: Unpack[ReadOptions]) -> list[Root]:
        """List the trusted root certificates."""
    def leaf(self, service: str, **options: Unpack[ReadOptions]) -> Leaf:
        """Return a certificate for a service."""
    def configuration(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the CA's provider and settings."""
    def configure(self, configuration: Document, **options: Unpack[Options]) -> None:
        """Replace the CA's configuration. A new key or provider rotates the root."""

class BlockingOperator(Operator[Blocking]):
    """Operations for cluster administration. Available as `consul.operator`."""
    def leader(self, **options: Unpack[ReadOptions]) -> str | None:
        """Return the leader's Raft address, or None if there is no leader."""
    def peers(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the Raft addresses of the servers."""
    def servers(self, **options: Unpack[ReadOptions]) -> list[RaftServer]:
        """List the servers in the Raft configuration."""
    def remove_server(self, *, id: str='', address: str='', **options: Unpack[Options]) -> None:
        """Remove a dead server from the Raft configuration, by either ID or address."""
    def transfer_leadership(self, id: str='', **options: Unpack[Options]) -> None:
        """Transfer leadership to the server with this ID, or by default to any other voter."""
    def autopilot(self, **options: Unpack[ReadOptions]) -> Document:
        """Return autopilot's configuration."""
    def set_autopilot(self, configuration: Document, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Replace autopilot's configuration, and return whether it was written.

        With `cas`, the write succeeds only if the configuration's `ModifyIndex` still equals `cas`."""
    def health(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the servers' health: `Healthy`, `FailureTolerance`, `Servers`."""
    def state(self, **options: Unpack[ReadOptions]) -> Document:
        """Return autopilot's full view of the servers."""
    def usage(self, **options: Unpack[ReadOptions]) -> Document:
        """Count the nodes, services and instances, by datacenter."""
    def keyrings(self, **options: Unpack[ReadOptions]) -> list[Keyring]:
        """List the gossip keys of every pool."""
    def install_key(self, key: str, **options: Unpack[Options]) -> None:
        """Install a gossip key on every member."""
    def use_key(self, key: str, **options: Unpack[Options]) -> None:
        """Make an installed gossip key the primary key."""
    def remove_key(self, key: str, **options: Unpack[Options]) -> None:
        """Remove a gossip key from every member. The primary key cannot be removed."""
    def coordinates(self, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the network coordinates of all nodes, or only of the given node."""
    def wan_coordinates(self, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the WAN coordinates of the servers in each datacenter."""

class BlockingSnapshots(Snapshots[Blocking]):
    """Operations on snapshots. Available as `consul.snapshots`.

    These methods hold the whole archive in memory. The `consul snapshot` command streams archives of any size."""
    def save(self, **options: Unpack[ReadOptions]) -> bytes:
        """Return an archive of the servers' whole state."""
    def restore(self, archive: bytes, **options: Unpack[Options]) -> None:
        """Replace the cluster's entire state with the contents of a snapshot archive."""

class BlockingPeerings(Peerings[Blocking]):
    """Operations on cluster peerings. Available as `consul.peerings`.

    In every method, `name` is the local name for the other cluster."""
    def generate_token(self, name: str, *, external_addresses: Sequence[str]=(), meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> str:
        """Generate a secret, single-use token that another cluster can use to peer with this one.

        If this cluster's servers are behind NAT, pass their reachable `host:port` addresses as `external_addresses`."""
    def establish(self, name: str, peering_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> None:
        """Establish a peering with the cluster that generated `peering_token`."""
    def get(self, name: str, **options: Unpack[ReadOptions]) -> Peering | None:
        """Return the peering with the given name, or None if it does not exist."""
    def all(self, **options: Unpack[ReadOptions]) -> list[Peering]:
        """Return every peering."""
    def delete(self, name: str, **options: Unpack[Options]) -> None:
        """Delete a peering. Both clusters then remove the data that they imported through it."""

class BlockingCalls(Calls[Blocking]):
    """The client's operation groups, such as `kv` and `health`, plus shortcuts for the most common calls."""
    kv: BlockingKV
    health: BlockingHealth
    agent: BlockingLocalAgent
    catalog: BlockingCatalog
    sessions: BlockingSessions
    events: BlockingEvents
    queries: BlockingQueries
    acl: BlockingACL
    intentions: BlockingIntentions
    config: BlockingConfigEntries
    ca: BlockingCA
    operator: BlockingOperator
    snapshots: BlockingSnapshots
    peerings: BlockingPeerings
    def txn(self, operations: Iterable[Txn], **options: Unpack[Options]) -> TxnResult:
        """Apply several operations atomically, for example `txn([Txn.put("a", "1"), Txn.delete("b")])`.

        Raises TransactionFailed, and changes nothing, if any operation fails."""
    def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> list[Instance]:
        """Return the passing instances of a service, or all of its instances if `passing` is False."""
    def watch_instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> Generator[list[Instance], None, None]:
        """Yield the instances of a service immediately and after each change. The watch survives Consul restarts."""
    def changes(self, index: int | None=None, *, limit: int | None=None, newest: bool=False, wait: Duration=0, **options: Unpack[ChangeOptions]) -> Changes:
        """Return the changes after `index` and who made them. Without `index`, start at the oldest journal entry.

        Set `newest` to get the last `limit` changes instead of the first. `wait` is the longest wait if there are no
        changes yet. Raises ChangesGone if the journal cannot continue from `index`."""
    def watch_changes(self, index: int | None=None, **options: Unpack[ChangeOptions]) -> Generator[Change, None, None]:
        """Yield each change after `index`, or from now on, exactly once.

        The watch retries during outages. Raises ChangesGone if the journal cannot continue from the watch's position."""
    def leader(self, service: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the current leader's candidate name (see `leading`), or None if there is no leader."""
