"""`/v1/acl/templated-polic*` (1.17): the built-in templates, which every agent knows."""

from __future__ import annotations

import hashlib

from pyconsul_agent.acl import templates
from pyconsul_agent.acl.access import needs
from pyconsul_agent.acl.identities import validate_template
from pyconsul_agent.acl.templates import TEMPLATES, Template
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.acl.bodies import decode_acl_body
from pyconsul_agent.interfaces.http.handlers import Handlers
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.structs.acl import ACLPolicy, ACLTemplatedPolicyVariables
from pyconsul_agent.wire.go.gojson import Ordered

BY_NAME_PATH = "/v1/acl/templated-policy/name/"
PREVIEW_PATH = "/v1/acl/templated-policy/preview/"


class TemplatedPolicies(Handlers):
    """Lists, shows and previews the built-in policy templates."""

    def routes(self) -> list[Route]:
        access = needs("acl:read")
        return [
            Route("/v1/acl/templated-policies", (("GET", self.all),), access),
            Route(BY_NAME_PATH, (("GET", self.get),), access),
            Route(PREVIEW_PATH, (("POST", self.preview),), access),
        ]

    async def all(self, request: Request) -> Response:
        """List all templated policies by name."""
        return self._json({name: _template_json(template) for name, template in TEMPLATES.items()}, request)

    async def get(self, request: Request) -> Response:
        """Read a templated policy."""
        return self._json(_template_json(_find_template(request, BY_NAME_PATH)), request)

    async def preview(self, request: Request) -> Response:
        """Render a templated policy with the variables in the body."""
        name = _find_template(request, PREVIEW_PATH).name
        variable = decode_acl_body(request, ACLTemplatedPolicyVariables, "Variables", may_be_empty=True).name
        try:
            rules = templates.render(validate_template(name, variable), variable)
        except RPCError as error:
            raise HTTPError(400, str(error)) from None
        digest = hashlib.blake2b(rules.encode(), digest_size=32).digest()
        identity = digest[:16].hex()
        policy = ACLPolicy(
            id=identity,
            name=f"synthetic-policy-{identity}",
            description=f"synthetic policy generated from templated policy: {name}",
            rules=rules,
            hash=digest,
        )
        return self._json(policy, request)


def _find_template(request: Request, prefix: str) -> Template:
    name = request.path.removeprefix(prefix)
    if name not in TEMPLATES:
        raise HTTPError(400, f"Invalid templated policy Name: {name}" if name else "Missing templated policy Name")
    return TEMPLATES[name]


def _template_json(template: Template) -> Ordered:
    return Ordered(
        TemplateName=template.name, Schema=template.schema, Template=template.text, Description=template.description
    )
