/** Ctrl K: type a few letters of any service, node or page, and be there. */

import { ask, Refusal } from "../core/api.js";
import { go, to, toKey } from "../core/route.js";
import { settings } from "../core/settings.js";
import { h } from "../core/view.js";
import { matcher, NODES, SERVICES } from "../model/catalog.js";
import { openDialog } from "./dialog.js";

/** @typedef {{ name: string, kind: string, href: string, text: string }} Target */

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
  let targets = pages;
  const chosen = await openDialog((/** @type {(result?: string) => void} */ close, redraw) => {
    if (targets === pages) void everything(pages).then((all) => ((targets = all), redraw()));
    const found = find(targets, state.search);
    state.at = Math.max(0, Math.min(state.at, found.length - 1));
    return [
      h("h2", { id: "dialog-title", class: "unseen" }, "Go to"),
      h("input", {
        type: "text",
        role: "combobox",
        "aria-label": "A service, a node, a key or a page",
        placeholder: "A service, a node, a key or a page",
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
 * Names that begin so come first, and a text with a slash may be a key.
 * @param {Target[]} targets
 * @param {string} search
 */
function find(targets, search) {
  const typed = search.trim().toLowerCase();
  const found = targets
    .filter(matcher(search))
    .sort((one, other) => Number(other.text.startsWith(typed)) - Number(one.text.startsWith(typed)))
    .slice(0, SHOWN_MAX);
  if (search.includes("/"))
    found.push(
      target(search.trim(), "key", search.endsWith("/") ? toKey(search.trim()) : toKey(search.trim(), "/edit")),
    );
  return found;
}

/** @param {Target[]} pages @returns {Promise<Target[]>} */
async function everything(pages) {
  const [services, nodes] = await Promise.all([rows(SERVICES), rows(NODES)]);
  return [
    ...pages,
    ...services.map((service) => target(service.Name, "service", to("services", service.Name, "instances"))),
    ...nodes.map((node) => target(node.Node, "node", to("nodes", node.Node, "health-checks"))),
  ];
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
