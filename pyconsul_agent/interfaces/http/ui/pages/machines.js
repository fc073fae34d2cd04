/** The enrolled machines with their releases and certificates, and the command that adds one. */

import { ask } from "../core/api.js";
import { to } from "../core/route.js";
import { h } from "../core/view.js";
import { MEMBERS, releaseOf, STATES } from "../model/members.js";
import { may } from "../model/rights.js";
import { domainOf, SELF } from "../model/self.js";
import { duration } from "../model/words.js";
import { copyable } from "../parts/copy.js";
import { confirmed } from "../parts/dialog.js";
import { pageHead } from "../parts/page-head.js";
import { whenThere } from "../parts/states.js";

/** @typedef {import("../model/types.js").Member} Member */

const ENROLLMENT = "/v1/operator/enrollment/";
const OFTEN = { every: 5000 };
const COLUMNS = ["Machine", "Role", "Gossip", "Release", "Certificate"];
const UNKNOWN = "unknown";

/** @type {import("../core/page.js").PageMaker} */
export function machinesPage(page) {
  page.title = "Machines";
  const enrolled = page.watch(`${ENROLLMENT}machines`, OFTEN);
  const members = page.watch(MEMBERS, OFTEN);
  const certificates = page.watch("/v1/internal/ui/certificates", OFTEN);
  const agent = page.watch(SELF, { every: 600_000 });
  return () => {
    /** @type {Member[]} */
    const all = (!members.error && members.data) || [];
    const named = new Map(all.map((member) => [member.Name, member]));
    const ends = new Map(Object.entries((!certificates.error && certificates.data) || {}));
    const servers = all.filter((member) => member.Status === 1 && member.Tags.role === "consul");
    const button = (/** @type {string} */ role) =>
      h("button", { type: "button", onclick: () => add(role, joinFlags(servers, agent.data)) }, `Add a ${role}`);
    return [
      pageHead({
        title: "Machines",
        about: "Certificates renew by themselves. That of a machine which does not answer is unknown.",
        actions: may("acl") && servers.length > 0 && ["server", "client"].map(button),
      }),
      whenThere(enrolled, () =>
        h(
          "table",
          { class: "plain-table machines", key: "machines" },
          h(
            "thead",
            null,
            h(
              "tr",
              null,
              COLUMNS.map((name) => h("th", { scope: "col" }, name)),
            ),
          ),
          h(
            "tbody",
            null,
            enrolled.data.Machines.map((/** @type {{ Name: string, Role: string }} */ { Name, Role }) =>
              machineRow(Name, Role, named.get(Name), ends.get(Name)),
            ),
          ),
        ),
      ),
    ];
  };
}

/** @param {string} name @param {string} role @param {Member} [member] @param {number} [ends] in Unix seconds */
function machineRow(name, role, member, ends) {
  const state = STATES[member?.Status ?? 0] ?? UNKNOWN;
  const left = (ends ?? 0) - Date.now() / 1000;
  const end = left > 0 ? `ends in ${duration(left)}` : h("span", { class: "word critical" }, "expired");
  return h(
    "tr",
    { key: name },
    h("th", { scope: "row" }, member ? h("a", { href: to("nodes", name, "health-checks") }, name) : name),
    h("td", null, role),
    h("td", null, state === "failed" ? h("span", { class: "word critical" }, state) : state),
    h("td", null, member ? releaseOf(member) : UNKNOWN),
    h("td", { title: ends ? new Date(ends * 1000).toLocaleString() : null }, ends ? end : UNKNOWN),
  );
}

/** What a new machine must be told to find the cluster. @param {Member[]} servers @param {any} self */
function joinFlags(servers, self) {
  const { dc, port } = servers[0].Tags;
  const hosts = servers.map(({ Addr, Port }) =>
    Port === 8301 ? Addr : `${Addr.includes(":") ? `[${Addr}]` : Addr}:${Port}`,
  );
  return [
    ...hosts.sort().map((host) => `-retry-join ${host}`),
    port !== "8300" && `-server-port ${port}`,
    dc !== "dc1" && `-datacenter ${dc}`,
    domainOf(self) !== "consul" && `-domain ${domainOf(self)}`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Makes a join token for one machine, and shows it once. @param {string} role @param {string} flags */
async function add(role, flags) {
  const { data } = await ask(`${ENROLLMENT}tokens`, { method: "POST", body: { Subject: role, TTL: 3600, Uses: 1 } });
  await confirmed({
    title: `Add a ${role}`,
    text: [
      h("p", null, "Run this on the new machine within an hour. The token admits one machine, and is not shown again."),
      h("p", null, copyable(`sudo pyconsul install ${flags} -join-token ${data.Token}`, "the command")),
    ],
    action: "",
  });
}
