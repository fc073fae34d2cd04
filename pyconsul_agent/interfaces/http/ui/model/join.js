/** The flags of the command that adds a machine. A test compares them with those that `install -init` prints. */

/**
 * Returns the flags that a new machine needs to find the cluster and to behave like it.
 * @param {import("./types.js").Member[]} servers
 * @param {string} domain
 * @param {any} version the response of /v1/agent/version
 */
export function joinFlags(servers, domain, version) {
  const { dc, port } = servers[0].Tags;
  const hosts = servers.map(({ Addr, Port }) =>
    Port === 8301 ? Addr : `${Addr.includes(":") ? `[${Addr}]` : Addr}:${Port}`,
  );
  const presented = presentedVersion(version);
  return [
    ...hosts.sort().map((host) => `-retry-join ${host}`),
    port !== "8300" && `-server-port ${port}`,
    dc !== "dc1" && `-datacenter ${dc}`,
    domain !== "consul" && `-domain ${domain}`,
    presented && `-present-version ${presented}`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Returns the agent's `present_version`, which is empty by default. @param {any} version */
function presentedVersion(version) {
  if (version.PyconsulAdditions) return "";
  if (version.PyconsulLatest) return "latest";
  return version.HumanVersion.replace(/\.0$/, "");
}
