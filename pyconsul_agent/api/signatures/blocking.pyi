# Made by scripts/reference; do not edit.
# fmt: off
# ruff: noqa: D204, D209, E501, I001, UP043
"""The operations of the client in their blocking form, for editors."""

from collections.abc import Generator, Iterable, Mapping, Sequence
from pyconsul_agent.api.acl import ACL, Grants
from pyconsul_agent.api.acl_rows import AuthMethod, BindingRule, Policy, Role, Token
from pyconsul_agent.api.agent import LocalAgent, LocalHealth, Member
from pyconsul_agent.api.calls import Options, ReadOptions
from pyconsul_agent.api.catalog import Catalog, CatalogService, NodeServices
from pyconsul_agent.api.changes import Change, ChangeOptions, Changes, ConfigVersion, Rollback, Version
from pyconsul_agent.api.checks import Check
from pyconsul_agent.api.client import Calls
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.events import Event, Events
from pyconsul_agent.api.health import Health, HealthCheck, Instance, Node, ServiceInfo, Status
from pyconsul_agent.api.kv import KV
from pyconsul_agent.api.kv_calls import Entry, Expiry
from pyconsul_agent.api.mesh import CA, ConfigEntries, Intention, Intentions, Leaf, Root
from pyconsul_agent.api.operations import Blocking
from pyconsul_agent.api.operator import Keyring, Operator, RaftServer, Snapshots
from pyconsul_agent.api.peerings import Peering, Peerings
from pyconsul_agent.api.queries import PreparedQuery, Queries, QueryOptions, QueryResult
from pyconsul_agent.api.rows import Document
from pyconsul_agent.api.sessions import Session, Sessions
from pyconsul_agent.api.txn import Txn, TxnResult
from typing import Literal, Unpack

class BlockingKV(KV[Blocking]):
    """`consul.kv`: the key-value store."""
    def get(self, key: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the value of `key` as text, or None if it does not exist. For binary values, see `entry`."""
    def entry(self, key: str, **options: Unpack[ReadOptions]) -> Entry | None:
        """Return `key` with its index, flags and session."""
    def entries(self, prefix: str='', *, limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[Entry]:
        """List the keys that begin with `prefix`, in order; for a page, at most `limit` of those after `after`."""
    def keys(self, prefix: str='', *, separator: str='', limit: int | None=None, after: str='', **options: Unpack[ReadOptions]) -> list[str]:
        """List the key names that begin with `prefix`; with a `separator`, only up to its next occurrence."""
    def history(self, key: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[Version]:
        """Return the last `limit` versions of `key`, oldest first. `kv keep` sets which earlier values are kept."""
    def rollback(self, key: str, index: int, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Restore `key` to version `index`, as a new version. Raises NotFound if that is not kept.

        False if the key is modified concurrently, or with `cas` if its index is not that one (0: if it exists).
        Raises LockConflict for a key that a session holds."""
    def rollback_tree(self, prefix: str, index: int, *, dry_run: bool=False, cas: int | None=None, history: str='', **options: Unpack[Options]) -> Rollback:
        """Atomically restore the keys under `prefix` to their state at `index`; held locks are skipped.

        `cas` is the `index` of a dry run's plan. The result is false, with a `reason`, if it is refused. Raises
        ChangesGone."""
    def forget(self, key: str, *, recurse: bool=False, **options: Unpack[Options]) -> list[str]:
        """Erase the values of `key`, or with `recurse` of all keys with this prefix, from all journals.

        Returns the names of the servers that have not confirmed it."""
    def put(self, key: str, value: str | bytes, *, cas: int | None=None, flags: int=0, expire_after: Duration | None=None, **options: Unpack[Options]) -> bool:
        """Set `key`. With `cas` only if its index is still that one (0: if there is none yet); False if it is not.

        With `expire_after`, the key is deleted after that time; without it, the key becomes permanent. If the agent or
        a server cannot expire keys, nothing is written and APIError is raised."""
    def expiry(self, key: str, **options: Unpack[ReadOptions]) -> Expiry | None:
        """Return when `key` expires, or None if it is permanent or does not exist."""
    def acquire(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and lock it for a session; False if another session holds it. Prefer `consul.lock`."""
    def release(self, key: str, session: str, value: str | bytes=b'', *, flags: int=0, **options: Unpack[Options]) -> bool:
        """Set `key` and unlock it; False if the session does not hold it."""
    def delete(self, key: str, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Remove `key`; it is not an error if it does not exist. `cas` is as in `put`."""
    def clear(self, prefix: str='', **options: Unpack[Options]) -> None:
        """Remove every key that begins with `prefix`."""
    def watch(self, key: str, **options: Unpack[ReadOptions]) -> Generator[Entry | None, None, None]:
        """Yield `key` now and on each change, or None while it does not exist. Waits out restarts of Consul."""
    def watch_entries(self, prefix: str='', **options: Unpack[ReadOptions]) -> Generator[list[Entry], None, None]:
        """Yield all keys that begin with `prefix`, now and on each change."""

class BlockingHealth(Health[Blocking]):
    """`consul.health`: instances and checks."""
    def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, near: str='', node_meta: Mapping[str, str] | None=None, via: Literal['service', 'connect', 'ingress']='service', **options: Unpack[ReadOptions]) -> list[Instance]:
        """List the instances that have every `tag`, the closest to the node `near` ("_agent": this one) first.

        `via="connect"` gives the ports that speak mutual TLS for the service, `via="ingress"` its ingress gateways."""
    def service_checks(self, service: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of every instance of a service."""
    def node_checks(self, node: str, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List the checks of a node and of its services."""
    def checks(self, status: Status | None=None, **options: Unpack[ReadOptions]) -> list[HealthCheck]:
        """List all checks in the datacenter, or those with a status."""

class BlockingLocalAgent(LocalAgent[Blocking]):
    """`consul.agent`. What is registered here reaches the catalog a moment later."""
    def register(self, name: str, *, port: int=0, address: str='', id: str='', tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Register a service until `deregister`, replacing any with the same `id` (by default the name).

        `extra` has additional fields, with Consul's names: `Weights`, `Connect`, `Kind`, `Proxy`, `TaggedAddresses`."""
    def deregister(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a service with its checks; it is not an error if it does not exist."""
    def services(self, **options: Unpack[ReadOptions]) -> Mapping[str, ServiceInfo]:
        """Return the agent's services by ID."""
    def service(self, id: str, **options: Unpack[ReadOptions]) -> ServiceInfo | None:
        """Return one local service."""
    def health(self, id: str, **options: Unpack[ReadOptions]) -> LocalHealth | None:
        """Return the health of one local service. This works without servers."""
    def health_by_name(self, name: str, **options: Unpack[ReadOptions]) -> list[LocalHealth]:
        """Return the health of all local instances of a service."""
    def register_check(self, name: str, check: Check, *, service_id: str='', **options: Unpack[Options]) -> None:
        """Add a check to a service, or without one to the node. Its ID is by default the name."""
    def deregister_check(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a check; it is not an error if it does not exist."""
    def update_check(self, id: str, status: Status, output: str='', **options: Unpack[Options]) -> None:
        """Set the status of a TTL check, and reset its TTL."""
    def checks(self, **options: Unpack[ReadOptions]) -> Mapping[str, HealthCheck]:
        """Return the agent's checks by ID."""
    def maintenance(self, enable: bool, *, service_id: str | None=None, reason: str='', **options: Unpack[Options]) -> None:
        """Take a service, or without one the whole node, out of discovery, or put it back."""
    def info(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's configuration and statistics: `info["Config"]["NodeName"]`."""
    def host(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the memory, processors and disk of the agent's host."""
    def version(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's version and build."""
    def metrics(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the agent's metrics for the last complete interval."""
    def members(self, *, wan: bool=False, **options: Unpack[ReadOptions]) -> list[Member]:
        """List the members of the agent's LAN or WAN pool."""
    def join(self, address: str, *, wan: bool=False, **options: Unpack[Options]) -> None:
        """Join the cluster of another agent."""
    def leave(self, **options: Unpack[Options]) -> None:
        """Make the agent leave its cluster and stop."""
    def force_leave(self, node: str, *, prune: bool=False, **options: Unpack[Options]) -> None:
        """Mark a failed member as left; with `prune`, forget it."""
    def reload(self, **options: Unpack[Options]) -> None:
        """Reload the agent's configuration."""
    def set_token(self, kind: Literal['default', 'agent', 'agent_recovery', 'replication', 'config_file_service_registration'], secret: str, **options: Unpack[Options]) -> None:
        """Set one of the agent's own tokens."""

class BlockingCatalog(Catalog[Blocking]):
    """`consul.catalog`."""
    def datacenters(self, **options: Unpack[ReadOptions]) -> list[str]:
        """List the known datacenters, nearest first."""
    def nodes(self, *, near: str='', node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> list[Node]:
        """List all nodes."""
    def node(self, name: str, **options: Unpack[ReadOptions]) -> NodeServices | None:
        """Return a node with its services; a `filter` applies to the services."""
    def services(self, *, node_meta: Mapping[str, str] | None=None, **options: Unpack[ReadOptions]) -> Mapping[str, tuple[str, ...]]:
        """Return the names of all services, each with the tags that its instances have."""
    def service(self, name: str, *, tag: str | Sequence[str]='', near: str='', node_meta: Mapping[str, str] | None=None, connect: bool=False, **options: Unpack[ReadOptions]) -> list[CatalogService]:
        """List the instances of a service, healthy or not; with `connect` those that speak mutual TLS for it."""
    def gateway_services(self, gateway: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the services that an ingress or terminating gateway serves."""
    def register(self, node: str, address: str, *, service: str='', service_id: str='', port: int=0, tags: Sequence[str]=(), meta: Mapping[str, str] | None=None, node_meta: Mapping[str, str] | None=None, status: Status | None=None, checks: Sequence[Check]=(), extra: Document | None=None, **options: Unpack[Options]) -> None:
        """Write a node that has no agent, such as a hosted database, and a service on it.

        `status` adds a static check that no agent runs. `checks` over the network mark the node as external, so that
        agents with `external_checks` run them. `extra` has additional request fields, with Consul's names."""
    def deregister(self, node: str, *, service_id: str | None=None, check_id: str | None=None, **options: Unpack[Options]) -> None:
        """Remove a service, a check, or, if neither is given, the node with all its services and checks."""

class BlockingSessions(Sessions[Blocking]):
    """`consul.sessions`."""
    def create(self, name: str='', *, ttl: Duration | None=None, behavior: Literal['release', 'delete']='release', lock_delay: Duration=15.0, node: str='', node_checks: Sequence[str]=('serfHealth',), service_checks: Sequence[str]=(), **options: Unpack[Options]) -> str:
        """Create a session and return its ID. It ends when a check is critical, or between one and two `ttl` after
        `renew`.

        Its keys are then released or deleted, and cannot be acquired for `lock_delay`."""
    def renew(self, id: str, **options: Unpack[Options]) -> Session:
        """Reset a session's TTL. Raises NotFound if the session has ended."""
    def destroy(self, id: str, **options: Unpack[Options]) -> None:
        """Destroy a session; it is not an error if it has already ended."""
    def get(self, id: str, **options: Unpack[ReadOptions]) -> Session | None:
        """Return one session."""
    def all(self, *, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Session]:
        """List the sessions of the datacenter, or of one node."""

class BlockingEvents(Events[Blocking]):
    """`consul.events`."""
    def fire(self, name: str, payload: str | bytes=b'', *, node: str='', service: str='', tag: str='', **options: Unpack[Options]) -> Event:
        """Send an event to the agents whose node, services and tags match these regular expressions."""
    def recent(self, name: str='', **options: Unpack[ReadOptions]) -> list[Event]:
        """List the last 256 events that this agent has received, oldest first, optionally only those with `name`."""

class BlockingQueries(Queries[Blocking]):
    """`consul.queries`."""
    def create(self, name: str, service: str, **options: Unpack[QueryOptions]) -> str:
        """Create a query and return its ID. DNS serves it as `<name>.query.consul`."""
    def update(self, id: str, name: str, service: str, **options: Unpack[QueryOptions]) -> None:
        """Replace a query."""
    def delete(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a query."""
    def get(self, id: str, **options: Unpack[ReadOptions]) -> PreparedQuery | None:
        """Return one query."""
    def all(self, **options: Unpack[ReadOptions]) -> list[PreparedQuery]:
        """List all queries."""
    def execute(self, query: str, *, near: str='', limit: int=0, **options: Unpack[ReadOptions]) -> QueryResult:
        """Run a query by its ID or name. Instances come in random order unless `near` is set. Raises NotFound."""
    def explain(self, query: str, **options: Unpack[ReadOptions]) -> PreparedQuery:
        """Return the query that a name resolves to, with its template filled in. Raises NotFound."""

class BlockingACL(ACL[Blocking]):
    """`consul.acl`."""
    def bootstrap(self, secret: str='', **options: Unpack[Options]) -> Token:
        """Create the first management token. This works only once."""
    def login(self, method: str, bearer_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> Token:
        """Exchange a credential that an auth method accepts, such as a JWT, for a token."""
    def logout(self, **options: Unpack[Options]) -> None:
        """Delete this client's token, which `login` returned."""
    def replication(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the status of ACL replication from the primary datacenter."""
    def create_token(self, *, roles: Sequence[str]=(), local: bool=False, ttl: Duration | None=None, **options: Unpack[Grants]) -> Token:
        """Create a token that expires after `ttl`. A `local` token is valid in its datacenter only."""
    def replace_token(self, accessor: str, *, roles: Sequence[str]=(), local: bool=False, **options: Unpack[Grants]) -> Token:
        """Replace a token's permissions. Its secret and expiry are kept, and `local` must not change."""
    def clone_token(self, accessor: str, *, description: str='', **options: Unpack[Options]) -> Token:
        """Create a token with the same permissions as this one."""
    def delete_token(self, accessor: str, **options: Unpack[Options]) -> None:
        """Remove a token."""
    def token(self, accessor: str, **options: Unpack[ReadOptions]) -> Token | None:
        """Return one token."""
    def own_token(self, **options: Unpack[ReadOptions]) -> Token:
        """Return this client's token."""
    def tokens(self, *, policy_id: str='', role_id: str='', auth_method: str='', **options: Unpack[ReadOptions]) -> list[Token]:
        """List all tokens, or those of a policy, a role or an auth method."""
    def create_policy(self, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Create a policy; `rules` are HCL or JSON."""
    def replace_policy(self, id: str, name: str, rules: str, *, description: str='', datacenters: Sequence[str]=(), **options: Unpack[Options]) -> Policy:
        """Replace a policy."""
    def delete_policy(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a policy."""
    def policy(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Policy | None:
        """Return one policy."""
    def policies(self, **options: Unpack[ReadOptions]) -> list[Policy]:
        """List all policies, without their rules."""
    def templates(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the templated policies by name."""
    def preview_template(self, template: str, name: str='', **options: Unpack[Options]) -> Policy:
        """Return the policy that a template generates for a name."""
    def create_role(self, name: str, **options: Unpack[Grants]) -> Role:
        """Create a role."""
    def replace_role(self, id: str, name: str, **options: Unpack[Grants]) -> Role:
        """Replace a role."""
    def delete_role(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a role."""
    def role(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Role | None:
        """Return one role."""
    def roles(self, **options: Unpack[ReadOptions]) -> list[Role]:
        """List all roles."""
    def create_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Create an auth method of a type such as "jwt" or "kubernetes". `config` and `extra` use Consul's names."""
    def replace_auth_method(self, name: str, type: str, config: Document, *, description: str='', max_token_ttl: Duration=0, extra: Document | None=None, **options: Unpack[Options]) -> AuthMethod:
        """Replace an auth method."""
    def delete_auth_method(self, name: str, **options: Unpack[Options]) -> None:
        """Remove an auth method with its binding rules and tokens."""
    def auth_method(self, name: str, **options: Unpack[ReadOptions]) -> AuthMethod | None:
        """Return one auth method."""
    def auth_methods(self, **options: Unpack[ReadOptions]) -> list[AuthMethod]:
        """List all auth methods, without their configuration."""
    def create_binding_rule(self, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Create a binding rule: logins by `method` that match `selector` get this identity, role or policy."""
    def replace_binding_rule(self, id: str, method: str, bind_type: Literal['service', 'node', 'role', 'policy'], bind_name: str, *, selector: str='', description: str='', **options: Unpack[Options]) -> BindingRule:
        """Replace a binding rule."""
    def delete_binding_rule(self, id: str, **options: Unpack[Options]) -> None:
        """Remove a binding rule."""
    def binding_rule(self, id: str, **options: Unpack[ReadOptions]) -> BindingRule | None:
        """Return one binding rule."""
    def binding_rules(self, method: str='', **options: Unpack[ReadOptions]) -> list[BindingRule]:
        """List all binding rules, or those of an auth method."""

class BlockingIntentions(Intentions[Blocking]):
    """`consul.intentions`. `put` and `delete` need Consul 1.9."""
    def put(self, source: str, destination: str, action: Literal['allow', 'deny'] | None=None, *, permissions: Sequence[Document]=(), description: str='', **options: Unpack[Options]) -> None:
        """Create or replace the intention between two services: an `action`, or `permissions` by Consul's names."""
    def delete(self, source: str, destination: str, **options: Unpack[Options]) -> None:
        """Remove it; it is not an error if it does not exist."""
    def get(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> Intention | None:
        """Return the intention between exactly these names."""
    def all(self, **options: Unpack[ReadOptions]) -> list[Intention]:
        """List all intentions, highest precedence first."""
    def matching(self, service: str, *, by: Literal['source', 'destination']='destination', **options: Unpack[ReadOptions]) -> list[Intention]:
        """List the intentions that apply to a service, in evaluation order."""
    def allows(self, source: str, destination: str, **options: Unpack[ReadOptions]) -> bool:
        """Return whether `source` may connect to `destination`."""

class BlockingConfigEntries(ConfigEntries[Blocking]):
    """`consul.config`. An entry is a document as `consul config write` takes it: `{"Kind": ..., "Name": ...}`."""
    def put(self, entry: Document, *, cas: int | None=None, **options: Unpack[Options]) -> bool:
        """Store an entry. With `cas` only if that is still its `ModifyIndex` (0: if it is new); False if it is not."""
    def get(self, kind: str, name: str, **options: Unpack[ReadOptions]) -> Document | None:
        """Return one entry."""
    def all(self, kind: str, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the entries of a kind."""
    def delete(self, kind: str, name: str, **options: Unpack[Options]) -> None:
        """Remove an entry; it is not an error if it does not exist."""
    def history(self, kind: str, name: str, *, limit: int=100, **options: Unpack[ReadOptions]) -> list[ConfigVersion]:
        """Return the last `limit` versions that the journal has of an entry, oldest first."""
    def rollback(self, kind: str, name: str, index: int, **options: Unpack[Options]) -> bool:
        """Restore an entry to version `index`; False if it is modified concurrently. Raises NotFound."""
    def discovery_chain(self, service: str, **options: Unpack[ReadOptions]) -> Document:
        """Return the compiled routers, splitters and resolvers of a service."""

class BlockingCA(CA[Blocking]):
    """`consul.ca`: the certificate authority of the mesh."""
    def roots(self, **options: Unpack[ReadOptions]) -> list[Root]:
        """List the trusted roots."""
    def leaf(self, service: str, **options: Unpack[ReadOptions]) -> Leaf:
        """Return a certificate for a service."""
    def configuration(self, **options: Unpack[ReadOptions]) -> Document:
        """Return the CA's provider and settings."""
    def configure(self, configuration: Document, **options: Unpack[Options]) -> None:
        """Replace the CA's configuration. A new key or provider rotates the root."""

class BlockingOperator(Operator[Blocking]):
    """`consul.operator`."""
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
        """Replace autopilot's configuration. With `cas` only if that is still its `ModifyIndex`; False if it is not."""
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
        """Remove a gossip key that is not the primary key from every member."""
    def coordinates(self, node: str | None=None, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the network coordinates of every node, or of one."""
    def wan_coordinates(self, **options: Unpack[ReadOptions]) -> list[Document]:
        """List the WAN coordinates of the servers in each datacenter."""

class BlockingSnapshots(Snapshots[Blocking]):
    """`consul.snapshots`. An archive is held in memory; `consul snapshot` streams those of any size."""
    def save(self, **options: Unpack[ReadOptions]) -> bytes:
        """Return an archive of the servers' whole state."""
    def restore(self, archive: bytes, **options: Unpack[Options]) -> None:
        """Replace the whole state with that of an archive."""

class BlockingPeerings(Peerings[Blocking]):
    """`consul.peerings`. Each `name` is this cluster's name for the other one."""
    def generate_token(self, name: str, *, external_addresses: Sequence[str]=(), meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> str:
        """Return a secret with which another cluster can peer with this one, once.

        `external_addresses` are the `host:port` at which it reaches these servers, if they are behind NAT."""
    def establish(self, name: str, peering_token: str, *, meta: Mapping[str, str] | None=None, **options: Unpack[Options]) -> None:
        """Peer with the cluster that has generated `peering_token`."""
    def get(self, name: str, **options: Unpack[ReadOptions]) -> Peering | None:
        """Return one peering, or None."""
    def all(self, **options: Unpack[ReadOptions]) -> list[Peering]:
        """Return every peering."""
    def delete(self, name: str, **options: Unpack[Options]) -> None:
        """Delete a peering. Both clusters then remove what they have imported through it."""

class BlockingCalls(Calls[Blocking]):
    """The groups of calls, and the few calls that most programs need."""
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
        """Apply all operations or none: `txn([Txn.put("a", "1"), Txn.delete("b")])`. Raises TransactionFailed."""
    def instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> list[Instance]:
        """Return the passing instances of a service, or with `passing=False` all of them."""
    def watch_instances(self, service: str, *, tag: str | Sequence[str]='', passing: bool=True, **options: Unpack[ReadOptions]) -> Generator[list[Instance], None, None]:
        """Yield the instances of a service now and on each change. Waits out restarts of Consul."""
    def changes(self, index: int | None=None, *, limit: int | None=None, newest: bool=False, wait: Duration=0, **options: Unpack[ChangeOptions]) -> Changes:
        """Return the changes after `index` with their actors, or without `index` all that the journal still has.

        `newest` gives the last `limit` instead of the first; `wait` is how long to wait for one. Raises ChangesGone."""
    def watch_changes(self, index: int | None=None, **options: Unpack[ChangeOptions]) -> Generator[Change, None, None]:
        """Yield each change after `index`, or from now on, exactly once. Waits out outages; raises ChangesGone."""
    def leader(self, service: str, **options: Unpack[ReadOptions]) -> str | None:
        """Return the current leader's candidate name (see `leading`), or None if there is no leader."""
