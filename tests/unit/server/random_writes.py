"""Commands of every family over a few colliding names, as plain maps. Many are refused, which changes nothing."""

import random

from pyconsul_agent.structs.commands import CommandType as Command
from pyconsul_agent.wire.msgpack import pack

IDS = tuple(f"{start}000000-0000-4000-8000-00000000000{at}" for at, start in enumerate(("ab", "ab", "cd")))
NODES = ("n1", "N1", "n2", "ab")
SERVICES = ("web", "Web", "db")
GATEWAYS = {"terminating-gateway": "gate", "ingress-gateway": "door"}
KEYS = ("a", "a/b", "a/b/c", "a/b/d", "a/e", "f")
RULES = ("", 'key_prefix "a/b" { policy = "read" }', 'key_prefix "" { policy = "read" }')


class Writes:
    """Each public method returns the bytes of one command."""

    def __init__(self, seed, store):
        self._draw = random.Random(seed)
        self._store = store

    def _pick(self, *choices):
        return self._draw.choice(choices)

    def _pick_subset(self, *choices):
        return [choice for choice in choices if self._draw.random() < 0.5]

    def any_of(self, names):
        return getattr(self, self._pick(*names))()

    # --- catalog --------------------------------------------------------------------------------------------------

    def _node(self):
        return {
            "Node": self._pick(*NODES),
            "ID": self._pick("", "", *IDS),
            "Address": self._pick("10.0.0.1", "10.0.0.2"),
        }

    def _service(self):
        name, (kind, gateway) = self._pick(*SERVICES), self._pick(*GATEWAYS.items())
        proxy = {
            "DestinationServiceName": name,
            "Mode": self._pick("", "transparent"),
            "Upstreams": [{"DestinationName": upstream} for upstream in self._pick_subset("web", "db")],
        }
        return {"ID": self._pick("a", "A", "b", "c"), "Tags": self._pick_subset("v1")} | self._pick(
            {"Service": name},
            {"Service": name, "Address": "10.0.0.2"},
            {"Service": name, "Connect": {"Native": True}},
            {"Service": self._pick("p", "P", "q"), "Kind": "connect-proxy", "Proxy": proxy},
            {"Service": self._pick("p", "q"), "Kind": "connect-proxy", "Proxy": proxy},
            {"Service": self._pick(gateway, gateway.title()), "Kind": kind},
        )

    def _check(self, node):
        bound = self._pick({}, {}, {}, {"Type": "session", "Definition": {"SessionName": "s"}})
        status, instance = self._pick("passing", "critical"), self._pick("", "a", "b", "c")
        return {"Node": node, "CheckID": self._pick("x", "X", "y"), "Status": status, "ServiceID": instance} | bound

    def node(self):
        return _command(Command.REGISTER, self._node() | {"NodeMeta": {"rack": self._pick("1", "2")}})

    def service(self):
        return _command(Command.REGISTER, self._node() | {"SkipNodeUpdate": True, "Service": self._service()})

    def check(self):
        node = self._node()
        return _command(Command.REGISTER, node | {"SkipNodeUpdate": True, "Check": self._check(node["Node"])})

    def deregister(self):
        part = self._pick({}, {"CheckID": self._pick("x", "y")}, *({"ServiceID": service_id} for service_id in "abc"))
        return _command(Command.DEREGISTER, {"Node": self._pick(*NODES)} | part)

    def transaction(self):
        def operation():
            node, verb = self._pick(*NODES), self._pick("set", "set", "delete")
            return self._pick(
                {"Node": {"Verb": verb, "Node": self._node()}},
                {"Service": {"Verb": verb, "Node": node, "Service": self._service()}},
                {"Service": {"Verb": verb, "Node": node, "Service": self._service()}},
                {"Check": {"Verb": verb, "Check": self._check(node)}},
                {"KV": {"Verb": self._pick(verb, "delete-tree"), "DirEnt": {"Key": self._pick(*KEYS)}}},
                {"Session": {"Verb": "delete", "Session": {"ID": self._pick(*IDS)}}},
            )

        return _command(Command.TXN, {"Ops": [operation() for _ in range(self._pick(1, 2, 3))]})

    def coordinate(self):
        coord = {"Vec": [float(self._pick(1, 2))] * 8}
        return _command(Command.COORDINATES, [{"Node": self._pick(*NODES), "Coord": coord}])

    # --- mesh -----------------------------------------------------------------------------------------------------

    def _entry(self, kind, name, **fields):
        request = {"Op": self._pick("upsert", "upsert", "delete"), "Entry": {"Kind": kind, "Name": name, **fields}}
        return _command(Command.CONFIG_ENTRY, pack(kind) + pack(request))

    def gateway(self):
        kind, name = self._pick(*GATEWAYS.items())
        linked_services = [
            {"Name": service_name} for service_name in self._pick_subset(self._pick("web", "Web"), "db", "*")
        ]
        if kind == "terminating-gateway":
            return self._entry(kind, name, Services=linked_services)
        return self._entry(
            kind, name, Listeners=[{"Port": 80, "Protocol": self._pick("tcp", "http"), "Services": linked_services}]
        )

    def entry(self):
        name, protocol = self._pick(*SERVICES), self._pick("tcp", "http")
        source = {"Name": self._pick("db", "web", "*"), "Action": self._pick("allow", "deny")}
        return self._pick(
            self._entry("service-defaults", name, Protocol=protocol),
            self._entry("service-defaults", name, Destination={"Addresses": ["example.com"], "Port": 443}),
            self._entry("proxy-defaults", "global", Config={"protocol": protocol}),
            self._entry("service-resolver", "web", Redirect={"Service": "db"}),
            self._entry("service-intentions", self._pick(name, "*"), Sources=[source]),
        )

    def intention(self):
        """A row of the table that intentions had before config entries, or the switch between the two."""
        row = {"ID": self._pick(*IDS), "SourceName": self._pick("db", "*"), "DestinationName": self._pick("web", "*")}
        switch = {"Op": self._pick("upsert", "delete"), "Entry": {"Key": "intention-format", "Value": "config-entry"}}
        return self._pick(
            _command(Command.INTENTION, {"Op": self._pick("create", "delete", "delete-all"), "Intention": row}),
            _command(Command.SYSTEM_METADATA, switch),
        )

    def manual_ips(self):
        service = {"ServiceName": {"Name": self._pick(*SERVICES)}}
        return _command(Command.UPDATE_VIRTUAL_IP, {"Service": service, "ManualIPs": self._pick_subset("10.1.1.1")})

    def authority(self):
        roots = {
            "Index": self._store.index("connect-ca-roots"),
            "Roots": [{"ID": self._pick("1", "2"), "Active": True}],
        }
        config = {"Provider": "consul", "ClusterID": self._pick(*IDS)}
        return _command(
            Command.CONNECT_CA, self._pick({"Op": "set-roots", **roots}, {"Op": "set-config", "Config": config})
        )

    def imported(self):
        service = {"ID": "a", "Service": self._pick(*SERVICES), "Connect": {"Native": True}}
        node = {"Node": "n1", "PeerName": "east"}
        return self._pick(_command(Command.REGISTER, node | {"Service": service}), _command(Command.DEREGISTER, node))

    def federation(self):
        gateways = [{"Node": {"Node": node}, "Service": {"Service": "web"}} for node in self._pick_subset("n1", "n2")]
        state = {"Datacenter": self._pick("dc1", "dc2"), "MeshGateways": gateways}
        return _command(Command.FEDERATION_STATE, {"Op": self._pick("upsert", "delete"), "State": state})

    # --- keys, sessions and queries -------------------------------------------------------------------------------

    def key(self):
        verb = self._pick("set", "set", "set", "delete", "delete", "delete-tree", "lock", "unlock")
        key = self._pick("", "a/", *KEYS) if verb == "delete-tree" else self._pick(*KEYS)
        entry = {"Key": key, "Value": self._pick(b"1", b"2"), "Session": self._pick(*IDS)}
        return _command(Command.KVS, {"Op": verb, "DirEnt": entry})

    def reap(self):
        return _command(Command.TOMBSTONE, {"Op": "reap", "ReapIndex": self._store.index("kvs") - self._pick(0, 10)})

    def session(self):
        row = {"ID": self._pick(*IDS), "Node": self._pick(*NODES), "Name": "s", "NodeChecks": self._pick_subset("x")}
        row["Behavior"] = self._pick("release", "delete")
        return _command(Command.SESSION, {"Op": self._pick("create", "create", "destroy"), "Session": row})

    def query(self):
        row = {"ID": self._pick(*IDS), "Name": self._pick("", "q"), "Session": self._pick("", *IDS)}
        return _command(Command.PREPARED_QUERY, {"Op": self._pick("create", "delete"), "Query": row})

    # --- access control -------------------------------------------------------------------------------------------

    def _links(self):
        return [{"ID": link_id, "Name": "p"} for link_id in self._pick_subset(*IDS)]

    def _set_or_delete(self, kind, field, row, ids_field, name):
        setting = _command(Command[f"ACL_{kind}_SET"], {field: [row], "AllowMissingLinks": True})
        return self._pick(setting, setting, _command(Command[f"ACL_{kind}_DELETE"], {ids_field: [name]}))

    def token(self):
        token_id = self._pick(*IDS)
        row = {"AccessorID": token_id, "SecretID": token_id, "Policies": self._links(), "Roles": self._links()}
        if token_id == IDS[2]:
            return _command(Command.ACL, {"Op": self._pick("set", "delete"), "ACL": {"ID": token_id, "Type": "client"}})
        return self._set_or_delete("TOKEN", "Tokens", row, "TokenIDs", token_id)

    def policy(self):
        row = {"ID": self._pick(*IDS), "Name": self._pick(*"pqrs"), "Rules": self._pick(*RULES)}
        return self._set_or_delete("POLICY", "Policies", row, "PolicyIDs", row["ID"])

    def role(self):
        row = {"ID": self._pick(*IDS), "Name": self._pick(*"pqrs"), "Policies": self._links()}
        return self._set_or_delete("ROLE", "Roles", row, "RoleIDs", row["ID"])

    def login(self):
        method = {"Name": self._pick("m", "M"), "Type": "jwt"}
        rule = {"ID": self._pick(*IDS), "AuthMethod": "m"}
        return self._pick(
            self._set_or_delete("AUTH_METHOD", "AuthMethods", method, "AuthMethodNames", "m"),
            self._set_or_delete("BINDING_RULE", "BindingRules", rule, "BindingRuleIDs", rule["ID"]),
        )


def _command(kind, request):
    return bytes([kind]) + pack(request)
