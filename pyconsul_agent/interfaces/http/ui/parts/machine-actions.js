/** The dialogs of the Machines page: join tokens, retirement, removal and rotation. */

import { ask, Refusal } from "../core/api.js";
import { refresh } from "../core/live.js";
import { h } from "../core/view.js";
import { copyable } from "./copy.js";
import { confirmed } from "./dialog.js";
import { attempt, notice } from "./notice.js";

/**
 * @typedef {{ subject: string, name: string, effect: string, endsRoles: string[] }} Secret
 *   `endsRoles`: the roles of `cluster credentials` whose files a rotation invalidates
 */

export const ENROLLMENT = "/v1/operator/enrollment/";
const HOUR_S = 3600;
const DAY_S = 24 * HOUR_S;
/** @type {[string, number][]} */
const ABSENCES = [
  ["1 hour", HOUR_S],
  ["10 minutes", 600],
  ["1 day", DAY_S],
];
/** @type {[string, number][]} */
const VALIDITIES = [
  ["30 days", 30 * DAY_S],
  ["1 day", DAY_S],
  ["1 year", 365 * DAY_S],
];
/** @type {Secret[]} */
export const SECRETS = [
  {
    subject: "gossip",
    name: "the gossip key",
    effect: "All machines get a new gossip key. No request fails, and absent machines catch up when they return.",
    endsRoles: ["consul"],
  },
  {
    subject: "ca",
    name: "the CA",
    effect: "All machines get a new CA and a new certificate. Programs that call HTTPS need the new CA.",
    endsRoles: ["consul", "https"],
  },
  {
    subject: "admin",
    name: "admin.token",
    effect: "The old token stops working at once. The new one is in the data directory of each server.",
    endsRoles: [],
  },
];

/**
 * Sends a POST and returns its result. A refusal is shown, and gives undefined.
 * @param {string} route
 * @param {object} body
 */
async function post(route, body) {
  try {
    return (await ask(`${ENROLLMENT}${route}`, { method: "POST", body })).data;
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    notice(error.message, { isBad: true });
    return undefined;
  }
}

/** @param {string} method @param {string} route @param {string} subject @param {string} done */
async function change(method, route, subject, done) {
  await attempt(() => ask(`${ENROLLMENT}${route}`, { method, body: { Subject: subject } }), done);
  refresh(ENROLLMENT);
}

/** @param {string} title @param {string} text @param {string} flags @param {string} token */
async function showCommand(title, text, flags, token) {
  // sudo logs its arguments, but not its input.
  const line = `echo ${token} | sudo pyconsul install ${flags} -join-token-file /dev/stdin`;
  const command = copyable(line, "the command");
  await confirmed({ title, text: [h("p", null, text), h("p", null, command)], action: "" });
}

/** Whether a join token is being made. A double click would otherwise make two, each with its own dialog. */
let isAdding = false;

/** Makes a join token for one machine, and shows it once. @param {string} role @param {string} flags */
export async function add(role, flags) {
  if (isAdding) return;
  isAdding = true;
  const made = await post("tokens", { Subject: role, TTL: HOUR_S, Uses: 1 }).finally(() => (isAdding = false));
  const text = "Run this on the new machine within an hour. The token admits one machine, and is not shown again.";
  if (made) await showCommand(`Add a ${role}`, text, flags, made.Token);
}

/** @param {string} label @param {[string, number][]} choices @param {(seconds: number) => void} choose */
function durationField(label, choices, choose) {
  const onchange = (/** @type {any} */ event) => choose(choices[event.target.selectedIndex][1]);
  const options = choices.map(([text]) => h("option", null, text));
  return h("label", { class: "field" }, h("span", null, label), h("select", { onchange }, options));
}

/** Asks for the terms of an ephemeral token, makes it, and shows it once. @param {string} flags */
export async function addGroup(flags) {
  const title = "Add an ephemeral group";
  const wanted = { Subject: "client", RetireAfter: ABSENCES[0][1], TTL: VALIDITIES[0][1] };
  const form = [
    h("p", null, "For images and autoscaling. One token admits any number of clients, which may reuse names."),
    durationField("Retire a machine after it has been gone for", ABSENCES, (seconds) => (wanted.RetireAfter = seconds)),
    durationField("Admit new machines for", VALIDITIES, (seconds) => (wanted.TTL = seconds)),
  ];
  if (!(await confirmed({ title, text: form, action: "Create the token", isReview: true }))) return;
  const made = await post("tokens", wanted);
  const text = "Run this on each machine at its first boot. The token is not shown again.";
  if (made) await showCommand(title, text, flags, made.Token);
}

/** @param {string} name */
export async function retire(name) {
  const text = [
    h("p", null, "Its key and token stop working, and its name is free. No join token is revoked."),
    h("p", null, "Do this only if its disk is gone too. If the disk may have been stolen, remove the machine."),
  ];
  if (await confirmed({ title: `Retire ${name}?`, text, action: "Retire" }))
    await change("POST", "retirement", name, `Retired ${name}`);
}

/** Shows what the servers would do, and asks for the name. @param {string} name @param {string} [serving] the machine that serves this page */
export async function remove(name, serving) {
  if (name.toLowerCase() === serving?.toLowerCase()) {
    const text =
      "It serves this page, and would stop before the removal is complete. Remove it in the web interface of another machine.";
    return void (await confirmed({ title: `${name} cannot be removed here`, text: h("p", null, text), action: "" }));
  }
  const plan = await post("removal-plan", { Subject: name });
  if (!plan) return;
  const isServer = plan.Role === "server";
  const effects = [
    "Its key and its certificate stop working.",
    plan.Alive && "Its running agent will stop.",
    isServer && "The CA, admin.token and the agents' tokens are replaced. Replace your own tokens too.",
    plan.Role !== "https" && "The gossip key is replaced.",
    plan.RevokedTokens?.length && `These join tokens are revoked: ${plan.RevokedTokens.join(", ")}.`,
    plan.EndedCredentials?.length && `These need new credentials: ${plan.EndedCredentials.join(", ")}.`,
  ].filter(Boolean);
  const items = effects.map((effect) => h("li", null, effect));
  const text = [
    h("p", null, "This is for a stolen machine. If it is just gone, retire it instead."),
    h("ul", null, items),
  ];
  if (await confirmed({ title: `Remove ${name}?`, text, action: "Remove", typed: name }))
    await change("DELETE", "machines", name, `Removing ${name}`);
}

/** @param {Secret} secret @param {{ Name: string, Role: string }[]} holders of valid credentials */
export async function rotate({ subject, name, effect, endsRoles }, holders) {
  const ended = holders.filter((holder) => endsRoles.includes(holder.Role)).map((holder) => holder.Name);
  const text = [
    h("p", null, effect),
    ended.length > 0 && h("p", null, `These are cut off until they get new credentials: ${ended.join(", ")}.`),
  ];
  if (await confirmed({ title: `Rotate ${name}?`, text, action: "Rotate" }))
    await change("POST", "rotation", subject, subject === "admin" ? `Replaced ${name}` : `Rotating ${name}`);
}
