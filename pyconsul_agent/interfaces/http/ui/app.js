/** Starts the interface: draws the shell, and the page that belongs to the address. */

import { onUnknownToken, OWN_TOKEN, Refusal } from "./core/api.js";
import { forgetAll, live, onFailures, restartAll } from "./core/live.js";
import { doubt, onDoubt, watchFreshness } from "./core/freshness.js";
import { Page } from "./core/page.js";
import { follow, go, route, toDatacenter } from "./core/route.js";
import { hasLoginEnded, noteRejection, token } from "./core/token.js";
import { draw, h } from "./core/view.js";
import { forgetActors, onActors } from "./model/actors.js";
import { forgetDrafts } from "./model/draft.js";
import { fleetOf, SUMMARY } from "./model/fleet.js";
import { keepRolesCurrent, watchProblems } from "./model/problems.js";
import { forgetRights, onRights } from "./model/rights.js";
import { watchUnattended } from "./model/unattended.js";
import { mayCloseDialogs } from "./parts/dialog.js";
import { loginByCode, onLogin } from "./parts/login.js";
import { notice } from "./parts/notice.js";
import { listenForPalette } from "./parts/palette.js";
import { listenForSearch } from "./parts/search.js";
import { listenForHelp } from "./parts/shortcuts.js";
import { shell } from "./parts/shell.js";
import { pageNote } from "./parts/states.js";
import { pageMaker } from "./pages/index.js";

const root = document.createElement("div");
root.className = "app";
const main = document.createElement("main");
main.id = "main";
main.tabIndex = -1;
document.body.prepend(root);

/** @type {Page | null} */
let page = null;
/** @type {Page | null} */
let frame = null;
let shown = "";
let shownAddress = "";

/** The shell watches too, for as long as datacenter and token stay the same. */
function startFrame() {
  frame?.stop();
  const made = new Page(route(), () => draw(root, [shell(about()), main]));
  const datacenters = made.watch("/v1/catalog/datacenters", { every: 60_000 });
  const summary = made.watch(SUMMARY);
  // The summary also says what the token may write, which any page may show.
  made.onStop(summary.listen(() => page?.redraw()));
  const self = watchLogin(made);
  watchFreshness(made);
  watchProblems(made, redrawAll);
  watchUnattended(made, summary, redrawAll);
  keepRolesCurrent(made, summary);
  const about = () => ({
    datacenters: datacenters.data ?? [],
    troubled: { services: fleetOf(summary).troubled.length, nodes: fleetOf(summary).troubledNodes },
    self: self?.data ?? null,
    isOld: Boolean(page?.whyOld) || hasLoginEnded(),
  });
  frame = made;
  made.draw();
}

/** Watches the login's own token, and notes when the servers no longer know it. @param {Page} owner */
function watchLogin(owner) {
  const self = token() ? owner.watch(OWN_TOKEN, { every: 300_000 }) : null;
  onUnknownToken(() => self && !self.isAsking && !self.error && self.refresh());
  if (!self) return null;
  const note = () => {
    const hadEnded = hasLoginEnded();
    noteRejection(Boolean(self.error?.isOfUnknownToken));
    // Blocking queries would go on showing what the token could read.
    if (hadEnded !== hasLoginEnded()) restartAll();
    redrawAll();
  };
  owner.onStop(self.listen(note));
  return self;
}

function redrawAll() {
  frame?.redraw();
  page?.redraw();
}

/** Shows the new address, unless the person chooses to stay in an edited dialog. */
function navigate() {
  if (mayCloseDialogs()) show();
  else history.pushState(null, "", shownAddress);
}

function show() {
  shownAddress = location.href;
  const here = route();
  if (!here.dc || !here.section) return void enter(here.dc);
  // Some fields report their value only when they are left, which the Back button does not do.
  const field = document.activeElement;
  if (field instanceof HTMLElement && field.closest("form.form")) field.blur();
  // A question belongs to the page that asked it.
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  // A page changes its own search and tabs; only another page begins anew.
  const { maker, name } = pageMaker(here);
  if (!frame || frame.route.dc !== here.dc) startFrame();
  else frame.redraw();
  if (page?.moved && shown === name) {
    page.route = here;
    page.moved();
    return page.redraw();
  }
  page?.stop();
  const made = new Page(here, () => {
    const { whyOld } = made;
    if (main.classList.contains("old") !== Boolean(whyOld)) frame?.redraw();
    main.classList.toggle("old", Boolean(whyOld));
    draw(main, [pageNote(whyOld), h("div", { key: name, class: `page page-${here.section}` }, view())]);
    document.title = made.title ? `${made.title} · ${here.dc}` : `pyconsul · ${here.dc}`;
  });
  page = made;
  const view = maker(made);
  made.draw();
  if (shown && shown !== name) main.querySelector("h1")?.focus({ preventScroll: true });
  if (shown !== name) scrollTo(0, history.state?.scroll ?? 0);
  shown = name;
}

/** `/ui/` and `/ui/dc1/` lead to the overview of the agent's own datacenter. @param {string} dc */
async function enter(dc) {
  const first = dc || (await firstDatacenter());
  go(toDatacenter(first, "overview"), { replace: true });
}

/** @returns {Promise<string>} */
function firstDatacenter() {
  const source = live("/v1/catalog/datacenters", { every: 60_000 });
  return new Promise((resolve) => {
    const end = source.listen(() => {
      if (!source.data) return;
      end();
      resolve(source.data[0] ?? "dc1");
    });
  });
}

onDoubt((before) => {
  redrawAll();
  if (before === "lost" && !doubt()) notice("The agent is responding again.");
});
onFailures(() => page?.redraw());
onRights(() => page?.redraw());
onActors(() => page?.redraw());
onLogin(() => {
  forgetAll();
  forgetDrafts();
  forgetRights();
  forgetActors();
  startFrame();
  shown = "";
  show();
});
// Whoever did not say what a refusal means for them has it told as it is.
addEventListener("unhandledrejection", (event) => {
  if (!(event.reason instanceof Refusal)) return;
  event.preventDefault();
  notice(event.reason.message, { isBad: true });
});
listenForSearch();
listenForPalette();
listenForHelp();
follow(navigate);
void loginByCode().finally(show);
