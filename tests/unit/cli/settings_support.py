"""What the tests of `apply` and `export` share."""

import sys
from contextlib import contextmanager

from pyconsul_agent.api.endpoints.command_calls import key_transaction
from pyconsul_agent.cli.http_api import build_api
from pyconsul_agent.sync import Agent
from tests.unit.cli.versioned_support import consul

ROOT = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}


class Site:
    """An agent, and a directory of settings."""

    def __init__(self, agent, root):
        self.agent, self.root = agent, root

    def run(self, *words, token=ROOT):
        return consul(str(self.agent.http), *words, CONSUL_HTTP_TOKEN=token)

    def write(self, files):
        for name, data in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_bytes(data if isinstance(data, bytes) else data.encode())

    def apply(self, *flags, token=ROOT):
        return self.run("apply", *flags, self.root, token=token)

    def put(self, *names):
        api = build_api({"http-addr": str(self.agent.http), "token": ROOT}, {}, sys.stderr)
        api.body(key_transaction([{"Verb": "set", "Key": name, "Value": "dg=="} for name in names]))

    def set(self, values, **options):
        for key, value in values.items():
            self.agent.client.kv.put(key, value, token=ROOT, **options)

    def export(self, *flags, token=ROOT):
        return self.run("export", *flags, self.root, token=token)

    def keys(self):
        return {entry.key: entry.value for entry in self.agent.client.kv.entries(token=ROOT)}

    def token(self, rules):
        acl = self.agent.client.acl
        number = 1 + sum(policy.name.startswith("p") for policy in acl.policies(token=ROOT))
        policy = acl.create_policy(f"p{number}", rules, token=ROOT)
        return acl.create_token(policies=[policy.name], token=ROOT).secret


@contextmanager
def open_site(root):
    with Agent(acl=ACL, disable_kv_key_validation=True) as agent:
        yield Site(agent, root)


def read_tree(root):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}
