"""The setup for the commands that were recorded with default-deny ACLs."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from conformance.cli.setups import TEXTS, TOKEN, WEB, NotReady, Setup
from tests.support.issuer import Issuer

SETTINGS = {"enabled": True, "default_policy": "deny", "tokens": {"agent": TOKEN}}
APP = [{"Name": "app"}]
IDENTITIES = {
    "ServiceIdentities": [{"ServiceName": "web"}],
    "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
}
POLICIES = (
    {"Name": "app", "Description": "app keys", "Rules": TEXTS["p.hcl"], "Datacenters": ["dc1"]},
    {"Name": "pj", "Rules": 'key "x" { policy = "read" }'},
)
ROLE = {"Name": "apprl", "Description": "d", "Policies": APP, **IDENTITIES}
RULE = {"AuthMethod": "myjwt", "BindType": "service", "BindName": "apprl", "Selector": "value.user==bob"}
RULE_ID = "a4bd106e-b48d-dadc-85fb-f8b483b0ae41"

# Tokens keep their recorded secrets, because token lists are sorted by secret.
BOOTSTRAP = {
    "SecretID": TOKEN, "Description": "Bootstrap Token (Global Management)", "Policies": [{"Name": "global-management"}]
}  # fmt: skip
LOWEST_SECRET, APP_SECRET = "0bbd7b55-28c1-4b92-f775-0806d7045e51", "954d290e-1a3c-6bf3-a679-8282c8de63ea"
PLAIN_TOKEN = {"SecretID": LOWEST_SECRET, "Policies": APP}
FIXED_IDS = {
    "AccessorID": "12345678-1234-4234-8234-123456789012",
    "SecretID": "12345678-1234-4234-8234-123456789abc",
    "Policies": APP,
}
OF_APP = {
    "AccessorID": "57db45c4-1f72-3ded-74cf-8c183dffb49b",
    "SecretID": APP_SECRET,
    "Description": "tk",
    "Policies": APP,
}
UPDATED_FIELDS = {**OF_APP, "Description": "upd", "Policies": [*APP, {"Name": "pj"}]}
CLONE = {
    "SecretID": "e901a25d-ad02-f5db-6b6a-6ef2a808cc38",
    "Description": "cl",
    "Policies": UPDATED_FIELDS["Policies"],
}
FULL = {
    "SecretID": "a57a47cf-7765-b1d9-f842-51c434fc09ff", "Description": "full", "Local": True, "ExpirationTTL": "1h",
    "Roles": [{"Name": "apprl"}], **IDENTITIES,
}  # fmt: skip
AS_APP = {"acl-token-read-self", "acl-allowed-key", "acl-denied-key", "acl-members-filtered"}
"""Runs whose {{TOKEN}} was not the management token."""
PUBLIC_KEY = re.compile(r'"-----BEGIN PUBLIC KEY[^"]+"')

ACL_KEYS = {"w/name": (b"pyconsul", 0), "w/other": (b"2", 0)}


class ACL(Setup):
    """A setup with one ACL-enabled server. A client is added for later runs."""

    def start(self) -> None:
        """Start the server and give it the recorder's management token."""
        self._issuer = Issuer()
        (self.folder / "jwt").write_text(self._issuer.jwt("bob"))
        self.launch("server1", 1, server=True, bootstrap=True, connect={"enabled": True}, acl=SETTINGS)
        self.until("the anonymous token", lambda: self.ask("GET", "/v1/acl/token/self?token=anonymous"))
        first = self._acl("PUT", "bootstrap")
        self._reset_index = first["CreateIndex"]
        self._acl("PUT", f"token?token={first['SecretID']}", BOOTSTRAP)
        self.headers = {"X-Consul-Token": TOKEN}
        self.ask("PUT", "/v1/agent/token/default", {"Token": TOKEN})  # a change makes the agent sync now
        self.until("a healthy node", lambda: self.healthy(1))

    def before(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Prepare the tokens, keys and services for a run, and start the client if it is needed."""
        name, command = run["name"], run["argv"][1]
        self.ask("PUT", "/v1/agent/token/default", {"Token": TOKEN if name.endswith("-agent-default-token") else ""})
        if command == "acl" and run["exit"] == 0:
            run = self._before_acl(run)
        if secret := self._other_secret(run):
            run = {**run, "env": {"CONSUL_HTTP_TOKEN": secret}}
        if command == "login":
            self._have_rule()
        if name in WITH_CLIENT and "client1" not in self._agents:
            self.launch("client1", 4, retry_join=["127.0.0.1"], node_meta={"zone": "z1"}, acl=SETTINGS)
            self.until("two healthy nodes", lambda: self.healthy(2))
        if name == "env-bad-ssl" and self._agents["client1"].runs:
            self.ask("PUT", "/v1/agent/leave", client=True)
        if command == "watch":
            self.ask("DELETE", "/v1/kv/w/?recurse")
        if command == "watch" or name in ("kv-get-detailed-a", "kv-get-after"):
            self.put_keys(ACL_KEYS)
        if name == "token-flag":
            self.put_keys({"a": (b"b", 0)})
        if command == "rtt":
            self.until("coordinates", lambda: len(self.ask("GET", "/v1/coordinate/nodes") or ()) == 2)
        if name == "acl-catalog-services":
            self.register(WEB, client=False)
        if name in INTENTIONS:
            self._intend(INTENTIONS[name])
        return self._lock(run)

    def _other_secret(self, run: Mapping[str, Any]) -> str:
        if run["name"] in AS_APP:
            self._have_tokens(OF_APP)
            return APP_SECRET
        if run["argv"][1] != "logout" or run["name"] == "logout-not-login" or "env" not in run:
            return ""
        secret = self._login()
        if run["exit"]:
            self._acl("POST", f"logout?token={secret}")
        return secret

    def _before_acl(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Create the objects that a successful `acl` command used.

        The rule's ID and the issuer's key necessarily differ from the recording.
        """
        argv = run["argv"]
        kind, verb = [*argv, ""][2:4]
        if kind == "bootstrap":
            (self.root / "server1" / "acl-bootstrap-reset").write_text(str(self._reset_index))
        elif run["name"] == "acl-token-list-method":
            self._have_tokens(PLAIN_TOKEN, UPDATED_FIELDS, FULL, CLONE)
            while (secret := self._login()) > LOWEST_SECRET:
                self._acl("POST", f"logout?token={secret}")
        elif kind == "token" and verb != "create":
            self._have_tokens(PLAIN_TOKEN, FIXED_IDS, UPDATED_FIELDS if verb == "clone" else OF_APP, FULL)
        elif kind == "binding-rule" and verb != "create":
            rule_id = self._have_rule()
            argv = [rule_id if word == RULE_ID else word for word in argv]
        elif kind == "auth-method" and verb == "create":
            for name in re.findall(r"@([\w.-]+)", " ".join(argv)):
                (self.folder / name).write_text(json.dumps(self._issuer.config))
        elif kind in ("auth-method", "binding-rule"):
            self._have_method()
        return {
            **run,
            "argv": argv,
            "stdout": PUBLIC_KEY.sub(lambda _: json.dumps(self._issuer.public_key), run["stdout"]),
        }

    def _acl(self, method: str, path: str, body: Any = None) -> Any:
        """Send an ACL request that must succeed, and return the response."""
        if (answer := self.ask(method, f"/v1/acl/{path}", body)) is None:
            raise NotReady(f"{method} /v1/acl/{path} failed\n{self.log_of('server1')}")
        return answer

    def _have_tokens(self, *tokens: Mapping[str, Any]) -> None:
        """Ensure that only these tokens exist, apart from the management and anonymous tokens."""
        for kind, row in (*(("policy", policy) for policy in POLICIES), ("role", ROLE)):
            if not self.ask("GET", f"/v1/acl/{kind}/name/{row['Name']}"):
                self._acl("PUT", kind, row)
        for token in self._acl("GET", "tokens"):
            if token["SecretID"] not in (TOKEN, "anonymous"):
                self._acl("DELETE", f"token/{token['AccessorID']}")
        for token in tokens:
            self._acl("PUT", "token", token)

    def _have_method(self) -> None:
        if not self._acl("GET", "auth-methods"):
            method = {"Name": "myjwt", "Type": "jwt", "Description": "d", "MaxTokenTTL": "1h"}
            self._acl("PUT", "auth-method", {**method, "Config": self._issuer.config})

    def _have_rule(self) -> str:
        self._have_method()
        return str((self._acl("GET", "binding-rules") or [self._acl("PUT", "binding-rule", RULE)])[0]["ID"])

    def _login(self) -> str:
        self._have_rule()
        body = {"AuthMethod": "myjwt", "BearerToken": self._issuer.jwt("bob"), "Meta": {"a": "b"}}
        return str(self._acl("POST", "login", body)["SecretID"])

    def _intend(self, intentions: Mapping[tuple[str, str], str]) -> None:
        """Create any intentions that do not exist yet."""
        existing = {(row["SourceName"], row["DestinationName"]) for row in self.ask("GET", INTENTIONS_PATH) or ()}
        for (source, destination), action in intentions.items():
            if (source, destination) not in existing:
                row = {"SourceName": source, "DestinationName": destination, "Action": action}
                self.ask("POST", INTENTIONS_PATH, row)

    def _lock(self, run: Mapping[str, Any]) -> Mapping[str, Any]:
        """Adapt a lock run, whose recorded session and index are specific to the recording cluster."""
        if "w/lock" in run["argv"]:
            self.hold("w/lock")
            if run["argv"][2] == "get":
                self.ask("PUT", f"/v1/kv/w/lock?acquire={self.sessions['w/lock']}", b"me")
        argv = list(run["argv"])
        for index, word in enumerate(argv):
            if word == "-session=72853685-8423-7146-cca7-e337ab383373":
                argv[index] = f"-session={self.sessions['w/lock']}"
            if word == "-modify-index=50" and run["name"] == "kv-put-cas-ok":
                self.put_keys(ACL_KEYS)
                argv[index] = f"-modify-index={self.ask('GET', '/v1/kv/w/name')[0]['ModifyIndex']}"
        return {**run, "argv": argv}


WITH_CLIENT = {
    "acl-rtt", "acl-rtt-one", "acl-rtt-unknown", "exec-agent-default-token", "acl-keyring-list",
    "keyring-agent-default-token", "watch-name-alias", "watch-agent-default-token", "acl-leave-client",
    "env-addr-scheme", "env-bad-ssl",
}  # fmt: skip

INTENTIONS_PATH = "/v1/connect/intentions"
MADE_BY_HAND = {("a", "b"): "allow"}
FIRST = {("web", "db"): "allow", ("api", "db"): "deny"}
REPLACED_INTENTIONS = {**FIRST, ("web", "db"): "deny"}
INTENTIONS: dict[str, dict[tuple[str, str], str]] = {
    "acl-intention-create-exists": FIRST, "acl-intention-create-replace": FIRST,
    "acl-intention-list": {**REPLACED_INTENTIONS, ("f1", "f2"): "allow", **MADE_BY_HAND},
    "acl-intention-get": REPLACED_INTENTIONS,
    "intention-check-denied": REPLACED_INTENTIONS, "acl-intention-check-allowed": MADE_BY_HAND,
    "acl-intention-match": REPLACED_INTENTIONS, "acl-intention-match-source": REPLACED_INTENTIONS,
    "acl-intention-delete": REPLACED_INTENTIONS,
}  # fmt: skip
"""The intentions that must exist before each run."""
