/** Which fields the forms for config entries and prepared queries have. Whatever else there is can be edited as JSON. */

/** @typedef {import("../parts/fields.js").Field} Field */

const PROTOCOLS = {
  "": "default",
  tcp: "tcp",
  http: "http",
  http2: "http2",
  grpc: "grpc",
};
const GATEWAYS = {
  "": "default",
  none: "none: connect directly",
  local: "local: through a gateway of this datacenter",
  remote: "remote: through a gateway of the other datacenter",
};

/** @type {Field} */
const MESH_GATEWAY = {
  path: "MeshGateway.Mode",
  label: "Mesh gateway mode",
  kind: "choice",
  options: GATEWAYS,
};
/** @type {Field} */
const PROXY_MODE = {
  path: "Mode",
  label: "Proxy mode",
  kind: "choice",
  options: { "": "default", direct: "direct", transparent: "transparent" },
};
/** @param {string} path @param {string} label @param {string} one @param {Field[]} [more] @returns {Field} */
const named = (path, label, one, more = []) => ({
  path,
  label,
  kind: "list",
  one,
  fields: [{ path: "Name", label: "Name", required: true }, ...more],
});
const PARENTS = named("Parents", "Gateways", "gateway", [{ path: "SectionName", label: "Listener" }]);
const SERVICES = named("Services", "Services", "service");
/** @type {Field[]} */
const DESTINATION = [
  { path: "Service", label: "Service", kind: "service", placeholder: "This one" },
  { path: "ServiceSubset", label: "Subset" },
];

/** By kind of config entry. @type {Record<string, Field[]>} */
export const CONFIG_FIELDS = {
  "service-defaults": [
    { path: "Protocol", label: "Protocol", kind: "choice", options: PROTOCOLS },
    MESH_GATEWAY,
    PROXY_MODE,
  ],
  "proxy-defaults": [
    { path: "Config.protocol", label: "Protocol", kind: "choice", options: PROTOCOLS },
    MESH_GATEWAY,
    PROXY_MODE,
  ],
  "service-resolver": [
    { path: "DefaultSubset", label: "Default subset" },
    { path: "ConnectTimeout", label: "Connect timeout", placeholder: "5s" },
    {
      path: "Subsets",
      label: "Subsets",
      kind: "map",
      one: "subset",
      fields: [
        { path: "Filter", label: "Filter", placeholder: '"v2" in Service.Tags' },
        { path: "OnlyPassing", label: "Only passing", kind: "tick" },
      ],
    },
    {
      path: "Failover",
      label: "Failover",
      kind: "map",
      one: "failover",
      hint: "For a subset, or * for all of them, when none of its instances is healthy.",
      fields: [...DESTINATION, { path: "Datacenters", label: "Datacenters", kind: "words", placeholder: "dc2, dc3" }],
    },
    { path: "Redirect.Service", label: "Redirect to service", kind: "service", placeholder: "None" },
  ],
  "service-splitter": [
    {
      path: "Splits",
      label: "Splits",
      kind: "list",
      one: "split",
      hint: "The weights must add up to 100.",
      fields: [{ path: "Weight", label: "Weight (%)", kind: "number", required: true }, ...DESTINATION],
    },
  ],
  "service-router": [
    {
      path: "Routes",
      label: "Routes",
      kind: "list",
      one: "route",
      hint: "The first match is used. A route has at most one of the three paths.",
      fields: [
        { path: "Match.HTTP.PathPrefix", label: "Path prefix" },
        { path: "Match.HTTP.PathExact", label: "Exact path" },
        { path: "Match.HTTP.PathRegex", label: "Path regex" },
        { path: "Match.HTTP.Methods", label: "Methods", kind: "words", placeholder: "Any" },
        { path: "Destination.Service", label: "Destination", kind: "service", placeholder: "This service" },
        { path: "Destination.ServiceSubset", label: "Subset" },
      ],
    },
  ],
  "service-intentions": [
    {
      path: "Sources",
      label: "Sources",
      kind: "list",
      one: "source",
      fields: [
        { path: "Name", label: "Service", kind: "service", required: true, placeholder: "A service, or *" },
        { path: "Peer", label: "Peer", placeholder: "This cluster" },
        {
          path: "Action",
          label: "Action",
          kind: "choice",
          options: { "": "by permissions", allow: "allow", deny: "deny" },
        },
        { path: "Description", label: "Description" },
      ],
    },
    named("JWT.Providers", "Require a JWT from one of", "provider"),
  ],
  "jwt-provider": [
    { path: "Issuer", label: "Issuer", required: true },
    { path: "Audiences", label: "Audiences", kind: "texts" },
    { path: "JSONWebKeySet.Remote.URI", label: "JWKS URL" },
    { path: "JSONWebKeySet.Remote.JWKSCluster.TLSCertificates.TrustedCA.Filename", label: "CA file of that server" },
  ],
  "api-gateway": [
    named("Listeners", "Listeners", "listener", [
      { path: "Port", label: "Port", kind: "number", required: true },
      { path: "Protocol", label: "Protocol", placeholder: "http or tcp", required: true },
    ]),
  ],
  "http-route": [
    PARENTS,
    { path: "Hostnames", label: "Host names", kind: "words" },
    { path: "Rules", label: "Rules", kind: "list", one: "rule", fields: [SERVICES] },
  ],
  "tcp-route": [PARENTS, SERVICES],
  "ingress-gateway": [
    {
      path: "Listeners",
      label: "Listeners",
      kind: "list",
      one: "listener",
      fields: [
        { path: "Port", label: "Port", kind: "number", required: true },
        {
          path: "Protocol",
          label: "Protocol",
          kind: "choice",
          options: { "": "tcp", http: "http", http2: "http2", grpc: "grpc" },
        },
        {
          path: "Services",
          label: "Services",
          kind: "list",
          one: "service",
          fields: [
            { path: "Name", label: "Service", kind: "service", required: true },
            { path: "Hosts", label: "Hosts", kind: "words", placeholder: "shop.example.com" },
          ],
        },
      ],
    },
  ],
  "terminating-gateway": [
    {
      path: "Services",
      label: "Services outside the mesh",
      kind: "list",
      one: "service",
      fields: [
        { path: "Name", label: "Service", kind: "service", required: true },
        { path: "CAFile", label: "CA file" },
        { path: "CertFile", label: "Certificate file" },
        { path: "KeyFile", label: "Key file" },
      ],
    },
  ],
  "exported-services": [
    {
      path: "Services",
      label: "Services",
      kind: "list",
      one: "service",
      fields: [
        { path: "Name", label: "Service", kind: "service", required: true, placeholder: "A service, or *" },
        {
          path: "Consumers",
          label: "Exported to",
          kind: "list",
          one: "peer",
          fields: [{ path: "Peer", label: "Peer" }],
        },
      ],
    },
  ],
  mesh: [
    { path: "TransparentProxy.MeshDestinationsOnly", label: "Proxies can only reach mesh services", kind: "tick" },
  ],
};

/** @type {Field[]} */
export const QUERY_FIELDS = [
  { path: "Name", label: "Name", hint: "DNS serves it as <name>.query.consul." },
  { path: "Service.Service", label: "Service", kind: "service", required: true },
  { path: "Service.Tags", label: "Tags", kind: "texts", placeholder: "primary, !old" },
  { path: "Service.OnlyPassing", label: "Only passing instances", kind: "tick" },
  { path: "Service.Near", label: "Near", placeholder: "_agent for the queried agent, or a node" },
  { path: "Service.Failover.NearestN", label: "Failover to the nearest datacenters (number)", kind: "number" },
  { path: "Service.Failover.Datacenters", label: "Failover to these datacenters", kind: "words" },
  { path: "DNS.TTL", label: "DNS TTL", placeholder: "10s" },
  {
    path: "Template.Type",
    label: "Answers to",
    kind: "choice",
    options: { "": "its name only", name_prefix_match: "every name that begins with it" },
  },
];

/** The fields that only a new auth method can choose. @type {Field[]} */
export const NEW_METHOD_FIELDS = [
  { path: "Name", label: "Name", required: true },
  {
    path: "Type",
    label: "Type",
    kind: "choice",
    options: { jwt: "jwt: a signed token from an identity provider", kubernetes: "kubernetes: a service account" },
    clears: "Config",
  },
];

/** @type {Field[]} */
const METHOD_HEAD = [
  { path: "Description", label: "Description" },
  { path: "MaxTokenTTL", label: "Tokens expire after", placeholder: "Never; or a duration, such as 8h" },
  {
    path: "TokenLocality",
    label: "Tokens are valid in",
    kind: "choice",
    options: { "": "this datacenter", global: "every datacenter" },
    usual: "local",
  },
];

/** By type of auth method. @type {Record<string, Field[]>} */
export const AUTH_METHOD_FIELDS = {
  other: METHOD_HEAD,
  jwt: [
    ...METHOD_HEAD,
    { path: "Config.JWKSURL", label: "JWKS URL", hint: "Or set the next field, or JWTValidationPubKeys in the JSON." },
    { path: "Config.OIDCDiscoveryURL", label: "OIDC discovery URL" },
    { path: "Config.BoundIssuer", label: "Bound issuer" },
    { path: "Config.BoundAudiences", label: "Bound audiences", kind: "texts" },
    {
      path: "Config.ClaimMappings",
      label: "Claims",
      kind: "pairs",
      hint: "For example, sub=user lets binding rules use value.user.",
    },
    {
      path: "Config.ListClaimMappings",
      label: "List claims",
      kind: "pairs",
      hint: "With groups, rules can use list.groups.",
    },
  ],
  kubernetes: [
    ...METHOD_HEAD,
    {
      path: "Config.Host",
      label: "Address of the Kubernetes API",
      placeholder: "https://10.0.0.1:6443",
      required: true,
    },
    { path: "Config.CACert", label: "CA certificate (PEM)", kind: "lines", required: true },
    { path: "Config.ServiceAccountJWT", label: "Service account token", required: true },
  ],
};

/** @type {Field[]} */
export const BINDING_RULE_FIELDS = [
  {
    path: "BindType",
    label: "Grants",
    kind: "choice",
    options: {
      service: "a service identity",
      node: "a node identity",
      role: "a role",
      policy: "a policy",
      "templated-policy": "a templated policy",
    },
  },
  { path: "BindName", label: "Name", required: true, placeholder: "web, or ${value.team}" },
  { path: "BindVars.Name", label: "Variable of a templated policy", placeholder: "${value.app}" },
  { path: "Selector", label: "Selector", placeholder: "Every login; or: dev in list.groups" },
  { path: "Description", label: "Description" },
];

/** Of tokens and roles. @type {Field[]} */
export const IDENTITY_FIELDS = [
  {
    path: "ServiceIdentities",
    label: "Service identities",
    kind: "list",
    one: "service identity",
    hint: "The permissions that a service and its proxy need.",
    fields: [
      { path: "ServiceName", label: "Service", kind: "service", required: true },
      { path: "Datacenters", label: "Datacenters", kind: "words", placeholder: "All" },
    ],
  },
  {
    path: "NodeIdentities",
    label: "Node identities",
    kind: "list",
    one: "node identity",
    hint: "The permissions that an agent needs for its node.",
    fields: [
      { path: "NodeName", label: "Node", required: true },
      { path: "Datacenter", label: "Datacenter", required: true },
    ],
  },
  {
    path: "TemplatedPolicies",
    label: "Templated policies",
    kind: "list",
    one: "templated policy",
    fields: [
      { path: "TemplateName", label: "Template", required: true, placeholder: "builtin/dns" },
      { path: "TemplateVariables.name", label: "Variable" },
      { path: "Datacenters", label: "Datacenters", kind: "words", placeholder: "All" },
    ],
  },
];
