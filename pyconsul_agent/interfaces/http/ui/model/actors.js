/** Who made a change, in words. A token is called by its description, which the journal knows after its deletion too. */

import { ask, Refusal, url } from "../core/api.js";
import { route } from "../core/route.js";
import { settings } from "../core/settings.js";
import { changesPath } from "./journal.js";

const KEPT_MAX = 200;
const REPLICATION = /^leader:(replication|copying)-of-/;
/** @type {Record<string, string>} */
const FIXED = {
  "acl:login": "a login",
  "acl:bootstrap": "the bootstrap",
  "agent:token": "an agent",
  hidden: "a token",
};

/** By accessor ID. @type {Map<string, string>} */
let names = new Map();
/** By secondary datacenter. @type {Map<string, string>} */
const primaries = new Map();
let onNews = () => {};

/** @param {() => void} listener is called when a name has come */
export function onActors(listener) {
  onNews = listener;
}

/** After a login. */
export function forgetActors() {
  names = new Map();
}

/** @param {string | undefined} actor */
export function isToken(actor = "") {
  return /^[\da-f-]{36}$/i.test(actor);
}

/** Whether a change is a secondary datacenter's copy of one that was made in the primary. @param {string | undefined} actor */
export function isReplication(actor = "") {
  return REPLICATION.test(actor);
}

/** The primary datacenter of the secondary that is shown; empty while it is not known. */
export function primaryName() {
  const { dc } = route();
  if (settings.primaryDatacenter && settings.primaryDatacenter !== dc) return settings.primaryDatacenter;
  if (!primaries.has(dc)) {
    primaries.set(dc, "");
    void answerTo("/v1/acl/replication").then(
      (status) => (primaries.set(dc, status?.SourceDatacenter ?? ""), onNews()),
    );
  }
  return primaries.get(dc) ?? "";
}

/** Empty if the journal does not know. @param {string | undefined} actor */
export function actorName(actor = "unknown") {
  if (isReplication(actor)) return `replication of ${actor.replace(REPLICATION, "").replaceAll("-", " ")}`;
  if (actor.startsWith("leader:")) return `the leader (${actor.slice("leader:".length)})`;
  if (!isToken(actor)) return actor === "unknown" ? "" : Object.hasOwn(FIXED, actor) ? FIXED[actor] : actor;
  const short = `token ${actor.slice(0, 8)}`;
  if (!names.has(actor) && names.size < KEPT_MAX) {
    const into = names.set(actor, short);
    void describe(actor, short).then((name) => (into.set(actor, name), onNews()));
  }
  return names.get(actor) ?? short;
}

/** @param {string} accessor @param {string} short its name if it has no description */
async function describe(accessor, short) {
  const token = await answerTo(url`/v1/acl/token/${accessor}`);
  if (token) return token.Description || short;
  const last = (await answerTo(changesPath({ kind: "acl", name: accessor, newest: true, limit: 1 })))?.Changes?.[0];
  return `${last?.Name || short}${last?.Op === "delete" ? " (deleted)" : ""}`;
}

/** Null if it is refused: the accessor ID then has to do. @param {string} path */
async function answerTo(path) {
  try {
    return (await ask(path)).data;
  } catch (error) {
    if (error instanceof Refusal) return null;
    throw error;
  }
}
