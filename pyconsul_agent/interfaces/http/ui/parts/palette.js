/** Ctrl K: type a few letters of any service, instance, node, key or page, and be there. */

import { ask, Refusal } from "../core/api.js";
import { go, to, toKey } from "../core/route.js";
import { settings } from "../core/settings.js";
import { h } from "../core/view.js";
import { matcher, NODES, SERVICES } from "../model/catalog.js";
import { findInstances, mayMeanInstance, NODE_DUMP, searchEntries } from "../model/instance-search.js";
import { ALL } from "../model/key-tree.js";
import { openDialog } from "./dialog.js";
import { addressOf } from "./instance.js";

/** @typedef {{ name: string, kind: string, href: string, text: string }} Target */
/** @typedef {{ names: string[], texts: string[] }} Keys `texts` are the names as the search compares them */

const SHOWN_MAX = 50;
const PAGES = {
  overview: "Overview",
  services: "Services",
  nodes: "Nodes",
  kv: "Key/Value",
  intentions: "Intentions",
  gateways: "Gateways",
  config: "Config entries",
  queries: "Prepared queries",
  ...(settings.isEnrolled && { machines: "Machines" }),
  peers: "Peers",
  history: "History",
  "acls/tokens": "Tokens",
  "acls/policies": "Policies",
  "acls/roles": "Roles",
  "acls/auth-methods": "Auth methods",
};

export function listenForPalette() {
  addEventListener("keydown", (event) => {
    if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || document.querySelector("dialog[open]")) return;
    event.preventDefault();
    void openPalette();
  });
}

export async function openPalette() {
  const state = { search: "", at: 0 };
  const pages = Object.entries(PAGES).map(([path, name]) => target(name, "page", to(...path.split("/"))));
  /** @type {Target[] | undefined} */
  let targets;
  /** @type {Keys | undefined} */
  let keys;
  /** @type {Promise<void> | undefined} */
  let targetsRequest;
  /** @type {Promise<void> | undefined} */
  let keysRequest;
  /** @type {string[]} */
  let tags = [];
  /** @type {import("../model/instance-search.js").Entry[] | undefined} */
  let instances;
  /** @type {Promise<void> | undefined} */
  let instancesRequest;
  const chosen = await openDialog((/** @type {(result?: string) => void} */ close, redraw) => {
    const search = state.search.trim();
    targetsRequest ??= everything(pages).then((all) => {
      ({ targets, tags } = all);
      redraw();
    });
    if (search)
      keysRequest ??= rows(ALL).then((names) => {
        keys = { names, texts: names.map((name) => name.toLowerCase()) };
        redraw();
      });
    const found = find(targets ?? pages, keys, search);
    // A host name looks like any other text, so a search without a result also needs the instances.
    if (search && (mayMeanInstance(search, tags) || (targets && keys && !found.length)))
      instancesRequest ??= rows(NODE_DUMP).then((nodes) => {
        instances = searchEntries(nodes, addressOf);
        redraw();
      });
    const matches = findInstances(instances ?? [], search);
    found.push(...matches.slice(0, SHOWN_MAX).map(instanceTarget));
    const absence = targets && keys && instances ? `Nothing matches “${search}”.` : "Searching …";
    const status = found.length ? "" : absence;
    // A deleted key still has a page, and a token may read a key that it may not list.
    if (search.includes("/") && !found.some(({ name }) => name === search))
      found.push(keyTarget(search, "open as a key"));
    state.at = Math.max(0, Math.min(state.at, found.length - 1));
    return [
      h("h2", { id: "dialog-title", class: "unseen" }, "Go to"),
      h("input", {
        type: "text",
        role: "combobox",
        "aria-label": "A service, a node, a key, a page, or an address, port or tag",
        placeholder: "A service, a node, a key, a page, or an address, port or tag",
        "aria-expanded": "true",
        "aria-controls": "targets",
        "aria-activedescendant": found.length ? `target-${state.at}` : null,
        autofocus: true,
        autocomplete: "off",
        spellcheck: "false",
        oninput: (/** @type {any} */ event) => (Object.assign(state, { search: event.target.value, at: 0 }), redraw()),
        onkeydown: (/** @type {KeyboardEvent} */ event) => {
          const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
          if (event.key === "Enter" && found[state.at]) return close(found[state.at].href);
          if (!step) return;
          event.preventDefault();
          state.at += step;
          redraw();
          document.getElementById(`target-${state.at}`)?.scrollIntoView({ block: "nearest" });
        },
      }),
      h("p", { class: "soft", role: "status" }, status),
      h(
        "ul",
        { id: "targets", role: "listbox", "aria-label": "Places" },
        found.map((place, number) =>
          h(
            "li",
            {
              key: place.href,
              id: `target-${number}`,
              role: "option",
              "aria-selected": number === state.at ? "true" : "false",
              onclick: () => close(place.href),
            },
            h("b", null, place.name),
            h("span", null, place.kind),
          ),
        ),
      ),
    ];
  }, "palette");
  if (chosen) go(chosen);
}

/**
 * Returns the best matches. Keys come after the rest, so that the chosen line stays in place when they arrive.
 * @param {Target[]} targets
 * @param {Keys | undefined} keys
 * @param {string} search
 */
function find(targets, keys, search) {
  const texts = targets.map(({ text }) => text);
  const found = bestMatches(texts, search).map((at) => targets[at]);
  if (!keys || !search) return found;
  return [...found, ...bestMatches(keys.texts, search).map((at) => keyTarget(keys.names[at]))];
}

/** Returns the positions of matching texts; first those that begin with the search. @param {string[]} texts @param {string} search */
function bestMatches(texts, search) {
  const typed = search.toLowerCase();
  const fits = matcher(search);
  const first = [];
  const others = [];
  for (let at = 0; at < texts.length && first.length < SHOWN_MAX; at += 1) {
    if (texts[at].startsWith(typed)) first.push(at);
    else if (others.length < SHOWN_MAX && fits({ text: texts[at] })) others.push(at);
  }
  return [...first, ...others].slice(0, SHOWN_MAX);
}

/** @param {string} key */
function keyTarget(key, kind = "key") {
  return target(key, kind, key.endsWith("/") ? toKey(key) : toKey(key, "/edit"));
}

/** @param {import("../model/instance-search.js").Entry} entry */
function instanceTarget({ node, service, address }) {
  const href = to("services", service.Service, "instances", node, service.ID, "health-checks");
  return target(`${service.Service} at ${address}`, `instance on ${node}`, href);
}

/** @param {Target[]} pages @returns {Promise<{ targets: Target[], tags: string[] }>} */
async function everything(pages) {
  const [services, nodes] = await Promise.all([rows(SERVICES), rows(NODES)]);
  const targets = [
    ...pages,
    ...services.map((service) => target(service.Name, "service", to("services", service.Name, "instances"))),
    ...nodes.map((node) => target(node.Node, "node", to("nodes", node.Node, "health-checks"))),
  ];
  const tags = new Set(services.flatMap((service) => service.Tags ?? []));
  return { targets, tags: [...tags].map((tag) => tag.toLowerCase()) };
}

/** @param {string} path @returns {Promise<any[]>} */
async function rows(path) {
  try {
    return (await ask(path)).data;
  } catch (error) {
    if (error instanceof Refusal) return [];
    throw error;
  }
}

/** @param {string} name @param {string} kind @param {string} href @returns {Target} */
function target(name, kind, href) {
  return { name, kind, href, text: name.toLowerCase() };
}
