"""ACL rule templates for service identities, node identities and the built-in templated policies.

The templates use Go's `{{.Name}}` placeholder syntax, because API clients can read their text.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.wire.go.gotypes import quote

_NAME_PLACEHOLDER = '"{{.Name}}'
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


def _format_rule(kind: str, name: str, level: str) -> str:
    return f'\n{kind} "{name}" {{\n\tpolicy = "{level}"\n}}'


_READ_ALL_RULES = {
    kind: _format_rule(f"{kind}_prefix", "", "read") for kind in ("agent", "key", "node", "query", "service")
}
_SERVICE_TEMPLATE = Template(
    "builtin/service",
    _NAME_SCHEMA,
    _format_rule("service", "{{.Name}}", "write")
    + _format_rule("service", "{{.Name}}-sidecar-proxy", "write")
    + _READ_ALL_RULES["service"]
    + _READ_ALL_RULES["node"],
    "For a service and its sidecar: register both, and discover other services.",
)
_NODE_TEMPLATE = Template(
    "builtin/node",
    _NAME_SCHEMA,
    _format_rule("node", "{{.Name}}", "write") + _READ_ALL_RULES["service"],
    "For an agent: register its node, and discover services.",
)

TEMPLATES = {
    template.name: template
    for template in (
        _SERVICE_TEMPLATE,
        _NODE_TEMPLATE,
        Template(
            "builtin/dns",
            "",
            _READ_ALL_RULES["node"] + _READ_ALL_RULES["service"] + _READ_ALL_RULES["query"],
            "For DNS: read all nodes, services and prepared queries.",
        ),
        Template(
            "builtin/nomad-server",
            "",
            '\nacl = "write"'
            + _READ_ALL_RULES["agent"]
            + _READ_ALL_RULES["node"]
            + _format_rule("service_prefix", "", "write"),
            "For a Nomad server: register services, and manage tokens.",
        ),
        Template(
            "builtin/nomad-client",
            "",
            _READ_ALL_RULES["agent"]
            + _READ_ALL_RULES["node"]
            + _format_rule("service_prefix", "", "write")
            + _READ_ALL_RULES["key"],
            "For a Nomad client: register services, and read keys.",
        ),
        Template(
            "builtin/api-gateway",
            _NAME_SCHEMA,
            '\nmesh = "read"'
            + _READ_ALL_RULES["node"]
            + _READ_ALL_RULES["service"]
            + _format_rule("service", "{{.Name}}", "write"),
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
    escaped_name = quote(name).replace("${", "\\x24{")[:-1]
    return template.text.replace(_NAME_PLACEHOLDER, escaped_name)


def service_identity_rules(name: str) -> str:
    """Return the rules of a service identity, which cover the service and its sidecar."""
    return render(_SERVICE_TEMPLATE, name)


def node_identity_rules(name: str) -> str:
    """Return the rules of a node identity."""
    return render(_NODE_TEMPLATE, name)


def agent_recovery_rules(node: str) -> str:
    """Return the rules of the agent's recovery token (`acl.tokens.agent_recovery`, formerly `agent_master`)."""
    return f'agent {quote(node)} {{ policy = "write" }}' + _READ_ALL_RULES["node"]
