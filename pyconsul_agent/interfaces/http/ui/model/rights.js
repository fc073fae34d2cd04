/** What the token may write, so that a page offers nothing that the agent would refuse. */

import { access, ask, Refusal } from "../core/api.js";
import { live } from "../core/live.js";
import { route } from "../core/route.js";
import { hasLoginEnded } from "../core/token.js";
import { SUMMARY } from "./fleet.js";

/** @typedef {{ Resource: string, Segment: string, Access: string }} Question */

/** The agent takes no more in one request. */
const QUESTIONS_MAX = 64;
const KEPT_MAX = 2000;
/** After so long a decision is asked for again, since policies change. */
const FRESH_MS = 60_000;
const OF_A_SERVICE = ["service-defaults", "service-resolver", "service-splitter", "service-router"];

/** @type {Map<string, { isAllowed: boolean, at: number }>} */
let decisions = new Map();
/** @type {Map<string, Question>} */
const waiting = new Map();
let areOff = false;
/** Whether the latest request for decisions has failed. */
let isUndecided = false;
let onNews = () => {};

/** @param {() => void} listener is called when decisions have come */
export function onRights(listener) {
  onNews = listener;
}

/** After a login. */
export function forgetRights() {
  decisions = new Map();
}

/**
 * False until the agent has answered.
 * @param {string} Resource
 * @param {string} [Segment] its name
 * @param {string} [Access]
 */
export function may(Resource, Segment = "", Access = "write") {
  if (areOff) return true;
  if (hasLoginEnded()) return false;
  const id = JSON.stringify([route().dc, Resource, Segment, Access]);
  const known = decisions.get(id) ?? { isAllowed: false, at: 0 };
  if (Date.now() - known.at > FRESH_MS) {
    if (decisions.size >= KEPT_MAX) decisions.delete(decisions.keys().next().value ?? "");
    decisions.set(id, Object.assign(known, { at: Date.now() }));
    if (!waiting.size) queueMicrotask(askWaiting);
    waiting.set(id, { Resource, Segment, Access });
  }
  return known.isAllowed;
}

/** Whether ACLs may hide items without saying so. They do not from an administrator who may read every kind. */
export function mayHideItems() {
  if (!access.isClosed) return false;
  const summary = live(SUMMARY).data;
  const reads = ["key", "intention", "mesh", "query", "session"].map((resource) => may(resource, "", "read"));
  return isUndecided || ![may("acl"), summary?.SeesAllServices, summary?.SeesAllNodes, ...reads].every(Boolean);
}

/** Like `may`, for a dialog, which is not drawn again. @param {string} Resource @param {string} Segment */
export async function mayNow(Resource, Segment, Access = "write") {
  return (await decide([{ Resource, Segment, Access }]))?.[0] ?? true;
}

/** Like `mayNow`, for a statement about the token: false if it is not known. @param {string} Resource @param {string} Segment @param {string} Access */
export async function surelyMay(Resource, Segment, Access) {
  return (await decide([{ Resource, Segment, Access }]))?.[0] ?? false;
}

/** Whether there is a name that it may write: for what is yet to be named. @param {...string} resources */
export function mayAny(...resources) {
  if (hasLoginEnded()) return false;
  const { data, isLoading } = live(SUMMARY);
  return data ? resources.some((resource) => data.Writes.includes(resource)) : !isLoading;
}

/** @param {string} kind @param {string} name */
export function mayWriteEntry(kind, name) {
  if (kind === "service-intentions") return may("intention", name);
  return OF_A_SERVICE.includes(kind) ? may("service", name) : may("mesh");
}

function askWaiting() {
  const all = [...waiting];
  waiting.clear();
  while (all.length) void note(all.splice(0, QUESTIONS_MAX), decisions);
}

/** @param {[string, Question][]} questions @param {typeof decisions} into those of the token that asks */
async function note(questions, into) {
  const allowed = await decide(questions.map(([, question]) => question));
  // Without a decision everything is offered: the write itself is then refused with the reason.
  isUndecided = !allowed;
  for (const [at, [id]] of questions.entries()) into.set(id, { isAllowed: allowed?.[at] ?? true, at: Date.now() });
  onNews();
}

/** Null if the agent could not decide. @param {Question[]} body @returns {Promise<boolean[] | null>} */
async function decide(body) {
  try {
    const { data } = await ask("/v1/internal/acl/authorize", { method: "POST", body, isRead: true });
    return data.map((/** @type {{ Allow: boolean }} */ answer) => answer.Allow);
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    areOff = error.trouble === "off";
    return areOff ? body.map(() => true) : null;
  }
}
