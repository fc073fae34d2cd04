/** One change of the journal in words: when, to what, what happened, and who did it. */

import { to, toHistory, toKey } from "../core/route.js";
import { h } from "../core/view.js";
import { actorName, isReplication, isToken, primaryName } from "../model/actors.js";
import { isMaintenance } from "../model/health.js";
import { healthAfter } from "../model/journal.js";
import { firstLine, shortCheckID, shortID, withoutPasswords } from "../model/words.js";
import { healthWord } from "./check.js";
import { timeView } from "./since.js";

/**
 * @typedef {import("../model/types.js").Change} Change
 * @typedef {import("../model/journal.js").Row} Row
 */

const FIELDS_MAX = 8;
const VALUE_CHARS_MAX = 120;
const ACTIONS = { create: "created", update: "changed", delete: "deleted", lock: "locked", release: "released" };
const OF_THE_CATALOG = { ...ACTIONS, create: "registered", delete: "deregistered" };
/** @type {Record<string, string>} */
const VERDICTS = { allow: "allowed", deny: "denied", permissions: "by HTTP rules" };
/** @type {Record<string, string>} */
const ACCESS_PAGES = { token: "tokens", policy: "policies", role: "roles", "auth-method": "auth-methods" };

/** A time that leads to everything around it. @param {number} at in milliseconds */
export function momentLink(at) {
  return h("a", { class: "moment", href: toHistory({ at: new Date(at).toISOString() }) }, timeView(at));
}

/**
 * “by deploy”, which leads to all that this token wrote; nothing if it is not known.
 * An agent reports a check's result with a token whose owner did not cause it, so that token is not shown.
 * @param {Change} change
 */
export function actorView(change) {
  const { Actor = "unknown", Kind, Action, Status, PreviousStatus } = change;
  if (isReplication(Actor)) return originalView(change);
  if (Kind === "check" && Action === "update" && Status !== PreviousStatus && !Actor.startsWith("leader:")) return "";
  const name = actorName(Actor);
  const shown = isToken(Actor) ? h("a", { href: toHistory({ actor: Actor }), title: Actor }, name) : name;
  return name && h("span", { class: "soft actor" }, "by ", shown);
}

/** Only the primary's journal knows who made a change that was replicated. @param {Change} change */
function originalView({ Kind, Name = "", ID = "" }) {
  const primary = primaryName();
  if (!primary) return h("span", { class: "soft actor" }, "from the primary datacenter, whose history has the author");
  const href = toHistory({ kind: Kind, about: ID || Name }, primary);
  return h("span", { class: "soft actor" }, "from ", h("a", { href }, `${primary}, whose history has the author`));
}

/** When and by whom the intentions of a denied connection were last changed. @param {Row | undefined} row */
export function rulingView(row) {
  return (
    row &&
    h("p", { class: "related" }, "The ", subjectView(row), " were changed at ", momentLink(row.at), " ", actorView(row))
  );
}

/** What was changed, as a link to its page. @param {Change} change */
export function subjectView({ Kind, Op, Key = "", Node = "", ServiceName, ServiceID, Type = "", Name = "", ID = "" }) {
  const link = (/** @type {string} */ href, /** @type {string | undefined} */ text) => h("a", { href }, text);
  if (Kind === "kv") return link(toKey(Key, Key.endsWith("/") ? "" : "/edit"), Key);
  if (Kind === "forget") return [Type === "prefix" ? "keys under " : "", h("b", null, Name || "/")];
  if (Kind === "config")
    return [
      Type === "service-intentions" ? "intentions to " : `${Type} `,
      link(to("config", Type, Name), Name === "*" ? "any service" : Name),
    ];
  if (Kind === "acl") {
    const name = Name || ID.slice(0, 8);
    const isThere = Op === "set" && ACCESS_PAGES[Type];
    return [`${Type} `, isThere ? link(to("acls", ACCESS_PAGES[Type], ID || Name), name) : h("b", null, name)];
  }
  return ServiceName
    ? [
        h(
          "a",
          { href: to("services", ServiceName, "timeline"), title: ServiceID },
          shortID(ServiceID ?? "", ServiceName),
        ),
        ` on ${Node}`,
      ]
    : link(to("nodes", Node, "health-checks"), Node);
}

/** “locked”, “deregistered”. Rows of earlier releases tell less. @param {Change} change */
export function actionWord({ Kind, Op, Action, Actor }) {
  if (Action === "create" && isReplication(Actor)) return "first copied";
  const words = Kind === "node" || Kind === "service" ? OF_THE_CATALOG : ACTIONS;
  if (Kind === "forget") return "earlier values forgotten";
  if (Op === "delete") return words.delete;
  return Action ? words[Action] : words === ACTIONS ? "written" : "registered or changed";
}

/** @param {Row} row */
export function whatHappened(row) {
  const { Kind, CheckID = "", Status, PreviousStatus } = row;
  if (Kind !== "check") return actionWord(row);
  const after = healthAfter(row);
  if (!after && isMaintenance({ CheckID })) return "back from maintenance";
  if (!after)
    return PreviousStatus === "passing" ? `check ${shortCheckID(CheckID)} removed` : "a failing check was removed";
  if (Status === PreviousStatus) return `check ${shortCheckID(CheckID)} changed`;
  return [PreviousStatus && `${PreviousStatus} → `, healthWord(after)];
}

/** What the check said, and the fields that changed. @param {Change} change */
export function detailsView(change) {
  const { Output, CheckID } = change;
  const fields = change.Fields ?? [];
  return [
    Output && h("span", { class: "detail" }, `${CheckID}: `, firstLine(withoutPasswords(Output))),
    fields.slice(0, FIELDS_MAX).map((field) => h("span", { class: "detail" }, fieldWords(field, change))),
    fields.length > FIELDS_MAX && h("span", { class: "detail" }, `and ${fields.length - FIELDS_MAX} more`),
  ];
}

/** @param {NonNullable<Change["Fields"]>[number]} field @param {Change} change */
function fieldWords({ Name, Old, New }, { Type, Action }) {
  if (Old === undefined && New === undefined) return Name;
  if (Type === "service-intentions" && Name.startsWith("Sources.")) {
    const [before, after] = [Old, New].map((value) => VERDICTS[String(value)] ?? "no intention");
    return `from ${Name.slice("Sources.".length).replace(/^\*$/, "any service")}: ${before} → ${after}`;
  }
  const [before, after] = [Old, New].map(valueWords);
  return `${Name}: ${Action === "create" ? after : Action === "delete" ? before : `${before} → ${after}`}`;
}

/** @param {unknown} value */
function valueWords(value) {
  const text = [value ?? []]
    .flat()
    .map((item) => (typeof item === "object" ? JSON.stringify(item) : String(item)))
    .join(", ");
  return withoutPasswords(text).replace(new RegExp(`^(.{${VALUE_CHARS_MAX}}).+`, "su"), "$1…") || "none";
}
