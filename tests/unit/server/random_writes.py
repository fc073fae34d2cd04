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

    def _one(self, *choices):
        return self._draw.choice(choices)

    def _some(self, *choices):
        return [each for each in choices if self._draw.random() < 0.5]

    def any_of(self, names):
        return getattr(self, self._one(*names))()

    # --- catalog --------------------------------------------------------------------------------------------------

    def _node(self):
        return {"Node": self._one(*NODES), "ID": self._one("", "", *IDS), "Address": self._one("10.0.0.1", "10.0.0.2")}

    def _service(self):
        name, (kind, gateway) = self._one(*SERVICES), self._one(*GATEWAYS.items())
        proxy = {
            "DestinationServiceName": name,
            "Mode": self._one("", "transparent"),
            "Upstreams": [{"DestinationName": each} for each in self._some("web", "db")],
        }
        return {"ID": self._one("a", "A", "b", "c"), "Tags": self._some("v1")} | self._one(
            {"Service": name},
            {"Service": name, "Address": "10.0.0.2"},
            {"Service": name, "Connect": {"Native": True}},
            {"Service": self._one("p", "P", "q"), "Kind": "connect-proxy", "Proxy": proxy},
            {"Service": self._one("p", "q"), "Kind": "connect-proxy", "Proxy": proxy},
            {"Service": self._one(gateway, gateway.title()), "Kind": kind},
        )

    def _check(self, node):
        bound = self._one({}, {}, {}, {"Type": "session", "Definition": {"SessionName": "s"}})
        status, instance = self._one("passing", "critical"), self._one("", "a", "b", "c")
        return {"Node": node, "CheckID": self._one("x", "X", "y"), "Status": status, "ServiceID": instance} | bound

    def node(self):
        return _command(Command.REGISTER, self._node() | {"NodeMeta": {"rack": self._one("1", "2")}})

    def service(self):
        return _command(Command.REGISTER, self._node() | {"SkipNodeUpdate": True, "Service": self._service()})

    def check(self):
        node = self._node()
        return _command(Command.REGISTER, node | {"SkipNodeUpdate": True, "Check": self._check(node["Node"])})

    def deregister(self):
        part = self._one({}, {"CheckID": self._one("x", "y")}, *({"ServiceID": each} for each in "abc"))
        return _command(Command.DEREGISTER, {"Node": self._one(*NODES)} | part)

    def transaction(self):
        def operation():
            node, verb = self._one(*NODES), self._one("set", "set", "delete")
            return self._one(
                {"Node": {"Verb": verb, "Node": self._node()}},
                {"Service": {"Verb": verb, "Node": node, "Service": self._service()}},
                {"Service": {"Verb": verb, "Node": node, "Service": self._service()}},
                {"Check": {"Verb": verb, "Check": self._check(node)}},
                {"KV": {"Verb": self._one(verb, "delete-tree"), "DirEnt": {"Key": self._one(*KEYS)}}},
                {"Session": {"Verb": "delete", "Session": {"ID": self._one(*IDS)}}},
            )

        return _command(Command.TXN, {"Ops": [operation() for _ in range(self._one(1, 2, 3))]})

    def coordinate(self):
        coord = {"Vec": [float(self._one(1, 2))] * 8}
        return _command(Command.COORDINATES, [{"Node": self._one(*NODES), "Coord": coord}])

    # --- mesh -----------------------------------------------------------------------------------------------------

    def _entry(self, kind, name, **fields):
        request = {"Op": self._one("upsert", "upsert", "delete"), "Entry": {"Kind": kind, "Name": name, **fields}}
        return _command(Command.CONFIG_ENTRY, pack(kind) + pack(request))

    def gateway(self):
        kind, name = self._one(*GATEWAYS.items())
        linked = [{"Name": each} for each in self._some(self._one("web", "Web"), "db", "*")]
        if kind == "terminating-gateway":
            return self._entry(kind, name, Services=linked)
        return self._entry(
            kind, name, Listeners=[{"Port": 80, "Protocol": self._one("tcp", "http"), "Services": linked}]
        )

    def entry(self):
        name, protocol = self._one(*SERVICES), self._one("tcp", "http")
        source = {"Name": self._one("db", "web", "*"), "Action": self._one("allow", "deny")}
        return self._one(
            self._entry("service-defaults", name, Protocol=protocol),
            self._entry("service-defaults", name, Destination={"Addresses": ["example.com"], "Port": 443}),
            self._entry("proxy-defaults", "global", Config={"protocol": protocol}),
            self._entry("service-resolver", "web", Redirect={"Service": "db"}),
            self._entry("service-intentions", self._one(name, "*"), Sources=[source]),
        )

    def intention(self):
        """A row of the table that intentions had before config entries, or the switch between the two."""
        row = {"ID": self._one(*IDS), "SourceName": self._one("db", "*"), "DestinationName": self._one("web", "*")}
        switch = {"Op": self._one("upsert", "delete"), "Entry": {"Key": "intention-format", "Value": "config-entry"}}
        return self._one(
            _command(Command.INTENTION, {"Op": self._one("create", "delete", "delete-all"), "Intention": row}),
            _command(Command.SYSTEM_METADATA, switch),
        )

    def manual_ips(self):
        service = {"ServiceName": {"Name": self._one(*SERVICES)}}
        return _command(Command.UPDATE_VIRTUAL_IP, {"Service": service, "ManualIPs": self._some("10.1.1.1")})

    def authority(self):
        roots = {"Index": self._store.index("connect-ca-roots"), "Roots": [{"ID": self._one("1", "2"), "Active": True}]}
        config = {"Provider": "consul", "ClusterID": self._one(*IDS)}
        return _command(
            Command.CONNECT_CA, self._one({"Op": "set-roots", **roots}, {"Op": "set-config", "Config": config})
        )

    def imported(self):
        service = {"ID": "a", "Service": self._one(*SERVICES), "Connect": {"Native": True}}
        node = {"Node": "n1", "PeerName": "east"}
        return self._one(_command(Command.REGISTER, node | {"Service": service}), _command(Command.DEREGISTER, node))

    def federation(self):
        gateways = [{"Node": {"Node": node}, "Service": {"Service": "web"}} for node in self._some("n1", "n2")]
        state = {"Datacenter": self._one("dc1", "dc2"), "MeshGateways": gateways}
        return _command(Command.FEDERATION_STATE, {"Op": self._one("upsert", "delete"), "State": state})

    # --- keys, sessions and queries -------------------------------------------------------------------------------

    def key(self):
        verb = self._one("set", "set", "set", "delete", "delete", "delete-tree", "lock", "unlock")
        key = self._one("", "a/", *KEYS) if verb == "delete-tree" else self._one(*KEYS)
        entry = {"Key": key, "Value": self._one(b"1", b"2"), "Session": self._one(*IDS)}
        return _command(Command.KVS, {"Op": verb, "DirEnt": entry})

    def reap(self):
        return _command(Command.TOMBSTONE, {"Op": "reap", "ReapIndex": self._store.index("kvs") - self._one(0, 10)})

    def session(self):
        row = {"ID": self._one(*IDS), "Node": self._one(*NODES), "Name": "s", "NodeChecks": self._some("x")}
        row["Behavior"] = self._one("release", "delete")
        return _command(Command.SESSION, {"Op": self._one("create", "create", "destroy"), "Session": row})

    def query(self):
        row = {"ID": self._one(*IDS), "Name": self._one("", "q"), "Session": self._one("", *IDS)}
        return _command(Command.PREPARED_QUERY, {"Op": self._one("create", "delete"), "Query": row})

    # --- access control -------------------------------------------------------------------------------------------

    def _links(self):
        return [{"ID": each, "Name": "p"} for each in self._some(*IDS)]

    def _set_or_delete(self, kind, field, row, ids_field, name):
        setting = _command(Command[f"ACL_{kind}_SET"], {field: [row], "AllowMissingLinks": True})
        return self._one(setting, setting, _command(Command[f"ACL_{kind}_DELETE"], {ids_field: [name]}))

    def token(self):
        at = self._one(*IDS)
        row = {"AccessorID": at, "SecretID": at, "Policies": self._links(), "Roles": self._links()}
        if at == IDS[2]:
            return _command(Command.ACL, {"Op": self._one("set", "delete"), "ACL": {"ID": at, "Type": "client"}})
        return self._set_or_delete("TOKEN", "Tokens", row, "TokenIDs", at)

    def policy(self):
        row = {"ID": self._one(*IDS), "Name": self._one(*"pqrs"), "Rules": self._one(*RULES)}
        return self._set_or_delete("POLICY", "Policies", row, "PolicyIDs", row["ID"])

    def role(self):
        row = {"ID": self._one(*IDS), "Name": self._one(*"pqrs"), "Policies": self._links()}
        return self._set_or_delete("ROLE", "Roles", row, "RoleIDs", row["ID"])

    def login(self):
        method = {"Name": self._one("m", "M"), "Type": "jwt"}
        rule = {"ID": self._one(*IDS), "AuthMethod": "m"}
        return self._one(
            self._set_or_delete("AUTH_METHOD", "AuthMethods", method, "AuthMethodNames", "m"),
            self._set_or_delete("BINDING_RULE", "BindingRules", rule, "BindingRuleIDs", rule["ID"]),
        )


def _command(kind, request):
    return bytes([kind]) + pack(request)
