/** The parts of the overview that speak of servers, members and the agent's certificate. */

import { to } from "../core/route.js";
import { settings } from "../core/settings.js";
import { h } from "../core/view.js";
import { releaseOf, STATES } from "../model/members.js";
import { count, duration, number, shortDuration } from "../model/words.js";

/**
 * @typedef {import("../core/live.js").Live} Live
 * @typedef {import("../model/types.js").Diagnosis} Diagnosis
 * @typedef {import("../model/types.js").Server} Server
 * @typedef {import("../model/types.js").Member} Member
 * @typedef {{ leader?: string, peers?: string[], diagnosis?: Diagnosis, isOld: boolean }} Seen addresses, which need no token
 */

const NAMES_MAX = 5;
/** From here on the agent's log warns too. */
const EXPIRY_WARNED_S = 28 * 86_400;

/** Why there is no leader, as this agent sees it, server by server. @param {Diagnosis} diagnosis */
export function diagnosisView(diagnosis) {
  // Only a server asks the other servers for votes, and so knows how that went.
  const isServer = Boolean(diagnosis.Quorum);
  const columns = ["Server", "Gossip", ...(isServer ? ["Last vote", "Last connection"] : [])];
  return h(
    "section",
    { class: "diagnosis", key: "diagnosis", role: "alert" },
    !diagnosis.Findings?.some((finding) => finding.Kind === "no-leader") &&
      h("p", { class: "reason" }, diagnosis.Reason || "Open a server's web interface to see why."),
    h(
      "p",
      { class: "soft" },
      diagnosis.Quorum
        ? `${count(diagnosis.Servers.length, "server")} known, ${diagnosis.Quorum} needed for a majority.`
        : "",
      " Until there is a leader nothing can be changed, and the data may be stale.",
    ),
    h(
      "table",
      { class: "plain-table" },
      h(
        "thead",
        null,
        h(
          "tr",
          null,
          columns.map((name) => h("th", { scope: "col" }, name)),
        ),
      ),
      h(
        "tbody",
        null,
        diagnosis.Servers.map((server) =>
          h(
            "tr",
            { key: server.Address },
            h("th", { scope: "row" }, server.Name || server.Address),
            h("td", null, server.Gossip || "unknown"),
            isServer && h("td", null, server.Vote || "none"),
            isServer && h("td", null, server.Dial || "fine"),
          ),
        ),
      ),
    ),
  );
}

/**
 * @param {Live} servers
 * @param {Seen} seen who may not ask autopilot still sees who there is
 */
export function serversView(servers, seen) {
  const isOld = Boolean(servers.error) || seen.isOld;
  /** @type {Server[] | undefined} */
  const known = isOld ? undefined : servers.data?.Servers;
  const newest = Math.max(0, ...(known ?? []).map((server) => server.LastIndex));
  return h(
    "section",
    { "aria-labelledby": "servers" },
    h("h2", { id: "servers" }, "Servers"),
    known
      ? [
          h(
            "table",
            { class: "plain-table" },
            h(
              "thead",
              null,
              h(
                "tr",
                null,
                h("th", { scope: "col" }, "Name"),
                h("th", { scope: "col" }, "Last contact"),
                h("th", { scope: "col", class: "number" }, "Raft index"),
              ),
            ),
            h(
              "tbody",
              null,
              known.map((server) => serverRow(server, newest)),
            ),
          ),
          h(
            "p",
            { class: "soft" },
            servers.data.FailureTolerance
              ? `The cluster can survive the loss of ${count(servers.data.FailureTolerance, "server")}.`
              : "The cluster cannot survive the loss of a server.",
          ),
        ]
      : isOld && peersView(seen, servers.error?.trouble === "denied"),
  );
}

/** @param {Seen} seen @param {boolean} isDenied */
function peersView({ leader, peers, diagnosis }, isDenied) {
  const known = diagnosis?.Servers ?? [];
  const addresses = peers?.length ? peers : known.map((server) => server.Address);
  return [
    h(
      "ul",
      { class: "stack" },
      addresses.map((address) =>
        h(
          "li",
          { key: address, class: "health-line" },
          known.find((server) => server.Address === address)?.Name,
          h("code", null, address),
          address === leader && h("b", { class: "tag" }, "leader"),
        ),
      ),
    ),
    h("p", { class: "soft" }, isDenied ? "Viewing server health needs operator:read." : "Server health is unknown."),
  ];
}

/** @param {Server} server @param {number} newest */
function serverRow(server, newest) {
  const behind = newest - server.LastIndex;
  return h(
    "tr",
    { key: server.Name },
    h(
      "th",
      { scope: "row" },
      h("a", { href: to("nodes", server.Name, "health-checks") }, server.Name),
      server.Leader ? h("b", { class: "tag" }, "leader") : null,
      server.Voter ? null : h("span", { class: "tag" }, "no vote"),
    ),
    h(
      "td",
      null,
      server.Healthy
        ? server.Leader
          ? ""
          : `${shortDuration(server.LastContact)} ago`
        : h("span", { class: "word critical" }, server.SerfStatus === "alive" ? "unhealthy" : server.SerfStatus),
    ),
    h(
      "td",
      { class: "number" },
      number(server.LastIndex),
      behind ? h("small", { class: "soft" }, ` ${number(behind)} behind`) : null,
    ),
  );
}

/** When the certificate of the serving agent expires; nothing if it has none. @param {Live} metrics */
export function certificateView(metrics) {
  /** @type {{ Name: string, Value: number }[]} */
  const gauges = metrics.data?.Gauges ?? [];
  const left = gauges.find((gauge) => gauge.Name.endsWith("agent.tls.cert.expiry"))?.Value;
  if (left === undefined) return null;
  // An enrolled agent's certificate lasts days; a finding tells when its renewal is overdue.
  const isUrgent = !left || (left < EXPIRY_WARNED_S && !settings.isEnrolled);
  const urgency = left ? "word warning" : "word critical";
  const remaining = settings.isEnrolled ? "Valid, and renews automatically" : `Expires in ${duration(left)}`;
  return h(
    "section",
    { "aria-labelledby": "certificate", key: "certificate" },
    h("h2", { id: "certificate" }, "Certificate of this agent"),
    h("p", { class: isUrgent ? urgency : "calm" }, left ? remaining : "Expired"),
  );
}

/** @param {Live} members @param {boolean} seesAll */
export function membersView(members, seesAll) {
  /** @type {Member[]} */
  const all = members.error ? [] : (members.data ?? []);
  const groups = Object.entries(STATES)
    .map(([status, state]) => ({ state, named: all.filter((member) => member.Status === Number(status)) }))
    .filter((group) => group.named.length);
  return h(
    "section",
    { "aria-labelledby": "members" },
    h("h2", { id: "members" }, "Members"),
    members.error && h("p", { class: "soft" }, `Not known. ${members.error.message}`),
    !seesAll &&
      !members.error &&
      h("p", { class: "soft" }, all.length ? "Only those visible to you." : "Hidden without node:read."),
    h(
      "dl",
      { class: "facts tight" },
      groups.map(({ state, named }) => [
        h("dt", { key: state }, state === "failed" ? h("span", { class: "word critical" }, state) : state),
        h(
          "dd",
          { key: `${state} who` },
          state === "alive"
            ? [...Map.groupBy(named, releaseOf)].map(([release, same]) =>
                h("p", { key: release }, `${number(same.length)} with ${release}`, namesView(same)),
              )
            : [number(named.length), namesView(named)],
        ),
      ]),
    ),
  );
}

/** The first few, servers before clients. @param {Member[]} members */
function namesView(members) {
  const isServer = (/** @type {Member} */ member) => Number(member.Tags.role === "consul");
  const sorted = members.toSorted(
    (one, other) => isServer(other) - isServer(one) || one.Name.localeCompare(other.Name),
  );
  const names = sorted.slice(0, NAMES_MAX).map((member) => member.Name);
  return h("span", { class: "soft" }, `: ${names.join(", ")}${members.length > NAMES_MAX ? " …" : ""}`);
}
