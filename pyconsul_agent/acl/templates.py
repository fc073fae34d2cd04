"""ACL rule templates for service identities, node identities and the built-in templated policies.

The templates use Go's `{{.Name}}` placeholder syntax, because API clients can read their text.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.record import Record
from pyconsul_agent.wire.go.gotypes import quote

_NAME = '"{{.Name}}'
_NAME_SCHEMA = """{
	"type": "object",
	"properties": {
		"name": { "type": "string", "$ref": "#/definitions/min-length-one" }
	},
	"required": ["name"],
	"definitions": {
		"min-length-one": {
				"type": "string",
				"minLength": 1
		}
	}
}"""
"""The JSON schema for templates that require a `name` variable."""


class Template(Record, eq=False):
    """A templated policy, as introduced in Consul 1.17. `schema` is empty if the template has no variables."""

    name: str
    schema: str
    text: str
    description: str


def _rule(kind: str, name: str, level: str) -> str:
    return f'\n{kind} "{name}" {{\n\tpolicy = "{level}"\n}}'


_READ_ALL = {kind: _rule(f"{kind}_prefix", "", "read") for kind in ("agent", "key", "node", "query", "service")}
_SERVICE = Template(
    "builtin/service",
    _NAME_SCHEMA,
    _rule("service", "{{.Name}}", "write")
    + _rule("service", "{{.Name}}-sidecar-proxy", "write")
    + _READ_ALL["service"]
    + _READ_ALL["node"],
    "For a service and its sidecar: register both, and discover other services.",
)
_NODE = Template(
    "builtin/node",
    _NAME_SCHEMA,
    _rule("node", "{{.Name}}", "write") + _READ_ALL["service"],
    "For an agent: register its node, and discover services.",
)

TEMPLATES = {
    template.name: template
    for template in (
        _SERVICE,
        _NODE,
        Template(
            "builtin/dns",
            "",
            _READ_ALL["node"] + _READ_ALL["service"] + _READ_ALL["query"],
            "For DNS: read all nodes, services and prepared queries.",
        ),
        Template(
            "builtin/nomad-server",
            "",
            '\nacl = "write"' + _READ_ALL["agent"] + _READ_ALL["node"] + _rule("service_prefix", "", "write"),
            "For a Nomad server: register services, and manage tokens.",
        ),
        Template(
            "builtin/nomad-client",
            "",
            _READ_ALL["agent"] + _READ_ALL["node"] + _rule("service_prefix", "", "write") + _READ_ALL["key"],
            "For a Nomad client: register services, and read keys.",
        ),
        Template(
            "builtin/api-gateway",
            _NAME_SCHEMA,
            '\nmesh = "read"' + _READ_ALL["node"] + _READ_ALL["service"] + _rule("service", "{{.Name}}", "write"),
            "For an API gateway: register itself, and discover services.",
        ),
    )
}


def render(template: Template, name: str) -> str:
    """Render a template's rules for `name`. Raises RPCError if a required name is missing."""
    if not template.schema:
        return template.text
    if not name:
        raise RPCError(f"{template.name}: the variable name is required")
    # Whatever the name is, it stays inside its quotes: `${` would begin an interpolation.
    inside = quote(name).replace("${", "\\x24{")[:-1]
    return template.text.replace(_NAME, inside)


def service_identity(name: str) -> str:
    """Return the rules of a service identity, which cover the service and its sidecar."""
    return render(_SERVICE, name)


def node_identity(name: str) -> str:
    """Return the rules of a node identity."""
    return render(_NODE, name)


def agent_recovery(node: str) -> str:
    """Return the rules of the agent's recovery token (`acl.tokens.agent_recovery`, formerly `agent_master`)."""
    return f'agent {quote(node)} {{ policy = "write" }}' + _READ_ALL["node"]
