"""The state that readers start from, and random writes to it."""

import asyncio
import itertools

from tests.sim.convergence.lab import PEER
from tests.sim.peering_support import exports_entry
from tests.support.acl_cluster import rule

READER, DEFAULT, NARROW = (f"5f1d0c1e-0000-4000-8000-00000000000{digit}" for digit in "234")
"""Two tokens whose rights keep changing, of which agents use the second one for DNS, and one with few rules."""
READ_ALL = "".join(rule(f"{kind}_prefix", "", "read") for kind in ("service", "node", "key", "session", "query"))
READ_LITTLE = rule("service", "web", "read") + rule("node", "x1", "read")
DENIALS = ("", "", rule("service", "db", "deny"), rule("node", "x2", "deny"), rule("key", "app/b", "deny"))
TOKEN_TTL = "61s"
REGISTER, DEREGISTER = "PUT /v1/catalog/register", "PUT /v1/catalog/deregister"


class Writer:
    """Sends writes. Each method that describes one returns its request line and its body."""

    def __init__(self, lab):
        self._lab = lab
        self._pick = lab.pick
        self._numbers = itertools.count(1000)
        self._ids = {}

    async def set_up(self):
        lab = self._lab
        if lab.has_acls:
            await self._create_tokens()
        if lab.layout == "peered":
            await self._peer()
        self._ids["query"] = (await lab.ok("POST /v1/query", {"Name": "q", "Service": {"Service": "web"}}))["ID"]
        await lab.ok(*self._setting())
        for number in range(self._pick(3, 16)):
            await lab.ok(*self.large_instance(number, is_present=True))
        for _ in range(10):
            await lab.ok(*self._instance())
        proxy = {"Upstreams": [{"DestinationName": "web", "LocalBindPort": 9000}]}
        app = {"Name": "app", "Port": 80, "Connect": {"SidecarService": {"Proxy": proxy}}}
        await lab.ok("PUT /v1/agent/service/register", app, at=lab.clients[0])

    async def _create_tokens(self):
        lab, ids = self._lab, self._ids
        for name, rules in {"all": READ_ALL, "little": READ_LITTLE, "direct": "", "through-role": ""}.items():
            ids[name] = (await lab.ok("PUT /v1/acl/policy", {"Name": name, "Rules": rules}))["ID"]
        role = {"Name": "role", "Policies": [{"ID": ids["through-role"]}]}
        ids["role"] = (await lab.ok("PUT /v1/acl/role", role))["ID"]
        for secret in (READER, DEFAULT):
            token = self._token(secret, has_policy=True, has_role=True)
            ids[secret] = (await lab.ok("PUT /v1/acl/token", token))["AccessorID"]
        await lab.ok("PUT /v1/acl/token", {"SecretID": NARROW, "Policies": [{"ID": ids["little"]}]})
        for node in lab.agents:
            await lab.ok("PUT /v1/agent/token/default", {"Token": DEFAULT}, at=node)
            acl = node.flags.get("acl", {})
            node.flags["acl"] = acl | {"tokens": acl.get("tokens", {}) | {"default": DEFAULT}}

    async def _peer(self):
        lab = self._lab
        token = (await lab.ok("POST /v1/peering/token", {"PeerName": "near"}, at=lab.outsider))["PeeringToken"]
        await lab.ok("PUT /v1/config", exports_entry("near", ["web", "db"]), at=lab.outsider)
        for _ in range(5):
            await lab.ok(*self._instance(), at=lab.outsider)
        await lab.ok("POST /v1/peering/establish?await-imports", {"PeerName": PEER, "PeeringToken": token})

    async def expiring_token(self):
        """Create a token that may read everything for the shortest allowed time, and return its secret."""
        token = {"Policies": [{"ID": self._ids["all"]}], "ExpirationTTL": TOKEN_TTL}
        return (await self._lab.ok("PUT /v1/acl/token", token))["SecretID"]

    async def write(self, count, pause_s):
        """Send random writes. A fault may keep any of them from succeeding."""
        lab = self._lab
        for _ in range(count):
            await asyncio.sleep(lab.draw.uniform(0, pause_s))
            line, body = self._pick(*self._choices())()
            agent = self._pick(*lab.agents) if "/agent/" in line else None
            if lab.layout == "peered" and "/catalog/" in line and self._pick(True, False):
                agent = lab.outsider
            await lab.ask(agent, line, body, timeout_s=3)

    def _choices(self):
        weights = {
            self._instance: 4,
            self._check: 2,
            self._proxy: 1,
            self._node: 1,
            self._removal: 3,
            self.large_instance: 2,
            self._key: 2,
            self._key_deletion: 1,
            self._setting: 1,
            self._session: 1,
            self._query: 1,
            self._config_entry: 1,
            self._local_service: 1,
            self._rights: 4 if self._lab.has_acls else 0,
        }
        return [write for write, weight in weights.items() for _ in range(weight)]

    # --- the catalog ----------------------------------------------------------------------------------------------

    def _registration(self, **parts):
        node = self._pick("x1", "x1", "x2", "x2", "X2", "x3")
        return REGISTER, {"Node": node, "Address": "10.1.0.1", "SkipNodeUpdate": True, **parts}

    def _instance(self):
        pick = self._pick
        service = {
            "ID": pick("s1", "s2", "S2", "s3"),
            "Service": pick("web", "web", "Web", "db", "db", "rare"),
            "Tags": pick([], ["a"], ["A", "b"]),
            "Port": next(self._numbers),
            "Connect": {"Native": pick(True, False)},
        }
        return self._registration(Service=service)

    def _check(self):
        pick = self._pick
        status = pick("passing", "warning", "critical")
        check = {"CheckID": pick("c1", "c2"), "Name": "c", "ServiceID": pick("", "s1", "s2"), "Status": status}
        return self._registration(Check=check)

    def _proxy(self):
        proxy = {"ID": "p", "Service": "proxy", "Kind": "connect-proxy", "Port": next(self._numbers)}
        return self._registration(Service=proxy | {"Proxy": {"DestinationServiceName": self._pick("web", "db")}})

    def _node(self):
        pick = self._pick
        renaming = {"ID": "5f1d0c1e-0000-4000-8000-0000000000aa", "Node": pick("x2", "x3", "X2")}
        fields = {"NodeMeta": {"zone": pick("a", "b")}, "Address": f"10.1.0.{pick(1, 2, 3)}", "SkipNodeUpdate": False}
        return self._registration(**fields, **pick({}, renaming))

    def _removal(self):
        services = [{"ServiceID": service_id} for service_id in ("s1", "s2", "s3", "p")]
        return DEREGISTER, {"Node": self._pick("x1", "x2", "x3"), **self._pick(*services, {"CheckID": "c1"}, {})}

    def large_instance(self, number=None, *, is_present=None):
        """An instance of `big`, whose snapshot takes a while on a slow line."""
        number = self._lab.draw.randrange(6) if number is None else number
        is_present = self._pick(True, False) if is_present is None else is_present
        if not is_present:
            return DEREGISTER, {"Node": "big", "ServiceID": f"b{number}"}
        service = {"ID": f"b{number}", "Service": "big", "Port": next(self._numbers), "Tags": ["x" * 2000]}
        return REGISTER, {"Node": "big", "Address": "10.1.0.9", "Service": service}

    def _local_service(self):
        registration = ("PUT /v1/agent/service/register", {"Name": "local", "Port": next(self._numbers)})
        return self._pick(registration, ("PUT /v1/agent/service/deregister/local", None))

    # --- other data -----------------------------------------------------------------------------------------------

    def _key(self):
        number = next(self._numbers)
        key = self._pick("app/a", "app/b", "app/c", "other")
        return f"PUT /v1/kv/{key}?flags={number}{self._pick('', '', '&expire-after=3s')}", number

    def _key_deletion(self):
        return f"DELETE /v1/kv/{self._pick('app/a', 'app/b', 'app/c', 'other', 'app/?recurse')}", None

    def _setting(self):
        number = next(self._numbers)
        return f"PUT /v1/kv/conf/level?flags={number}", number

    def _session(self):
        return "PUT /v1/session/create", {"Node": self._pick("x1", "x2"), "NodeChecks": []}

    def _query(self):
        return f"PUT /v1/query/{self._ids['query']}", {"Name": "q", "Service": {"Service": self._pick("web", "db")}}

    def _config_entry(self):
        return "PUT /v1/config", {"Kind": "service-defaults", "Name": "db", "Meta": {"n": str(next(self._numbers))}}

    def _rights(self):
        ids, pick = self._ids, self._pick
        name = pick("direct", "through-role")
        secret = pick(READER, READER, DEFAULT)
        policy = f"PUT /v1/acl/policy/{ids[name]}", {"Name": name, "Rules": pick(*DENIALS)}
        role_policies = pick([], [{"ID": ids["through-role"]}])
        role = f"PUT /v1/acl/role/{ids['role']}", {"Name": "role", "Policies": role_policies}
        token_body = self._token(secret, has_policy=pick(True, False), has_role=pick(True, False))
        token = f"PUT /v1/acl/token/{ids[secret]}", token_body
        other_token = "PUT /v1/acl/token", {"Description": "another"}
        deletion = f"DELETE /v1/acl/policy/{ids['direct']}", None
        return pick(policy, policy, policy, policy, role, token, pick(other_token, other_token, other_token, deletion))

    def _token(self, secret, *, has_policy, has_role):
        policies = ["all", "direct"] if has_policy else ["all"]
        roles = [{"ID": self._ids["role"]}] if has_role else []
        return {"SecretID": secret, "Policies": [{"ID": self._ids[name]} for name in policies], "Roles": roles}
