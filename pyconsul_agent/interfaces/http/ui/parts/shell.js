/** What stays while pages come and go: the menu, the datacenter, the connection, who one is. */

import { connection } from "../core/connection.js";
import { doubt } from "../core/freshness.js";
import { go, route, to, toDatacenter } from "../core/route.js";
import { settings } from "../core/settings.js";
import { hasLoginEnded, token } from "../core/token.js";
import { h } from "../core/view.js";
import { moment } from "../model/words.js";
import { icon, mark } from "./icon.js";
import { openPalette } from "./palette.js";
import { openHelp } from "./shortcuts.js";
import { login, logout } from "./login.js";

const SECTIONS = [
  ["overview", "Overview"],
  ["services", "Services"],
  ["nodes", "Nodes"],
  ...(settings.isEnrolled ? [["machines", "Machines"]] : []),
  ["peers", "Peers"],
  ["kv", "Key/Value"],
  ["intentions", "Intentions"],
  ["gateways", "Gateways"],
  ["config", "Config entries"],
  ["queries", "Prepared queries"],
  ["history", "History"],
];
const ACCESS = [
  ["tokens", "Tokens"],
  ["policies", "Policies"],
  ["roles", "Roles"],
  ["auth-methods", "Auth methods"],
];

/**
 * @param {{ datacenters: string[], troubled: Record<string, number>, self: { Description?: string,
 *   AccessorID?: string } | null, isOld: boolean }} about
 */
export function shell({ datacenters, troubled, self, isOld }) {
  const here = route();
  const current = here.section === "acls" ? `acls/${here.rest[0] ?? "tokens"}` : here.section;
  return h(
    "header",
    { class: "shell", key: "shell" },
    h("a", { class: "skip", href: "#main", onclick: skip }, "Skip to content"),
    h(
      "div",
      { class: "brand" },
      h("a", { href: to("overview"), "aria-label": "pyconsul, overview" }, mark(), h("b", null, "pyconsul")),
      datacenterPicker(here.dc, datacenters),
      h(
        "button",
        { type: "button", class: "find", "aria-label": "Search", onclick: () => void openPalette() },
        icon("search"),
      ),
      h("button", { type: "button", class: "menu", popovertarget: "menu" }, "Menu"),
    ),
    h(
      "button",
      { type: "button", class: "jump", onclick: () => void openPalette() },
      "Go to …",
      h("kbd", null, /Mac/.test(navigator.platform) ? "⌘K" : "Ctrl K"),
    ),
    h(
      "div",
      { id: "menu", class: "menu-body", popover: "auto", onclick: closeMenu },
      h(
        "nav",
        { "aria-label": "Sections" },
        SECTIONS.map(([section, label]) => sectionLink(section, label, current, troubled[section])),
      ),
      h(
        "nav",
        { "aria-labelledby": "access" },
        h("h2", { id: "access" }, "Access"),
        ACCESS.map(([section, label]) => sectionLink(`acls/${section}`, label, current)),
      ),
      h(
        "div",
        { class: "who" },
        token()
          ? [
              h(
                "span",
                { title: self?.AccessorID },
                hasLoginEnded() ? "Login ended" : self?.Description || "Logged in",
              ),
              h("button", { type: "button", class: "plain", onclick: logout }, "Log out"),
            ]
          : h("button", { type: "button", class: "plain", onclick: () => void login() }, "Log in"),
      ),
    ),
    statusLine(isOld),
  );
}

/** @param {boolean} isOld whether the page's data is, for whatever reason */
function statusLine(isOld) {
  const line = (/** @type {string} */ name, /** @type {import("../core/view.js").Child[]} */ ...content) =>
    h("p", { class: name, role: "status" }, content);
  if (doubt() === "lost")
    return line(
      "line lost",
      `No response from the agent since ${moment(connection.lastHeard)}. Showing the last known data; retrying.`,
    );
  if (doubt() === "leaderless")
    return line("line", h("a", { class: "word critical", href: to("overview") }, "No leader: see why"));
  return line(
    isOld ? "line old" : "line",
    h("span", null, isOld ? "Not up to date" : "Live"),
    h("button", { type: "button", class: "plain", onclick: () => void openHelp() }, "Keyboard"),
  );
}

/** @param {string} section @param {string} label @param {string} current @param {number} [count] */
function sectionLink(section, label, current, count) {
  return h(
    "a",
    { key: section, href: to(...section.split("/")), "aria-current": current === section ? "page" : null },
    label,
    count ? h("span", { class: "count", "aria-label": `${count} need attention` }, count) : null,
  );
}

/** @param {string} current @param {string[]} datacenters */
function datacenterPicker(current, datacenters) {
  if (datacenters.length < 2) return h("span", { class: "dc", title: "Datacenter" }, current);
  return h(
    "select",
    {
      class: "dc",
      "aria-label": "Datacenter",
      value: current,
      onchange: (/** @type {any} */ event) => go(toDatacenter(event.target.value, route().section)),
    },
    datacenters.map((name) => h("option", { key: name, value: name }, name)),
  );
}

/**
 * On a phone the menu lies over the page until a link is chosen.
 * @param {Event & { currentTarget: HTMLElement }} event
 */
function closeMenu(event) {
  if (event.target instanceof Element && event.target.closest("a") && event.currentTarget.matches(":popover-open"))
    event.currentTarget.hidePopover();
}

/** @param {Event} event */
function skip(event) {
  event.preventDefault();
  document.getElementById("main")?.focus();
}
