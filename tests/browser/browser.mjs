/**
 * Tests in a real browser: each fails too if the console complains or a request leaves the agent.
 *
 * test_browser.py starts the agents and says by the environment where they are.
 */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

const { AGENT = "", MOVED = "", LARGE = "", SECURED = "", MANAGEMENT = "", CHROMIUM = "", MODULES = "" } = process.env;
/** Packages live in a cache outside the repository. */
const packages = createRequire(`${MODULES}/`);
const { chromium } = packages("playwright-core");
const AXE = await readFile(packages.resolve("axe-core/axe.min.js"), "utf8");

/** The address of a server of dc1. */
export const agent = AGENT;
/** Another one, whose interface lies at /console/ and has a dashboard for services. */
export const moved = MOVED;
/** The address of a server of dc2, which has 1,000 services with 5,000 instances, and 100,000 keys. */
export const large = LARGE;
/** The address of a lone server with ACLs and default deny, and the secret of its management token. */
export const secured = SECURED;
export const management = MANAGEMENT;
/** The address of a server that was started with -init; a client has enrolled with it. */
export const enrolled = process.env.ENROLLED ?? "";
/** The address of a server without data. */
export const empty = process.env.EMPTY ?? "";
/** The primary datacenter, if `secured` is in a secondary one. That is then the only agent. */
export const primary = process.env.PRIMARY ?? "";
export const MARKUP = `<x-evil></x-evil><img src=x onerror="evil()">"'&amp;`;
export const PHONE = { viewport: { width: 375, height: 740 }, isMobile: true, hasTouch: true };

/** Whether the long tests run too. */
export const isFull = Boolean(process.env.FULL);

const DESK = { width: 1300, height: 900 };
/** How long anything may take: the machine may be overloaded. */
const WAIT_MS = 60_000;
const DELAY_MS = 700;
const FLAGS = [
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--disable-site-isolation-trials",
  "--disable-software-rasterizer",
];
const browser = await chromium.launch({
  executablePath: CHROMIUM,
  args: process.getuid?.() === 0 ? ["--no-sandbox", ...FLAGS] : FLAGS,
});

/** @type {[string, () => Promise<void>][]} */
const tests = [];
/** A window costs more than most tests, so they share one until a test fails. */
let shared = null;

/** Runs the tests, once every file has prepared its data. */
export async function start() {
  await Promise.all(tests.map(([name, run]) => test(name, run)));
  await browser.close();
}

/**
 * @param {string} name
 * @param {(page: any, context: any) => Promise<void>} use
 * @param {object} [options] of a browser context for this test alone
 */
export function browse(name, use, options = undefined) {
  if (!primary) addTest(name, use, options);
}

function addTest(name, use, options = undefined) {
  const isShared = !options && !process.env.DELAYS;
  tests.push([
    name,
    async () => {
      const page = (isShared && shared) || (await newPage(options));
      if (isShared) shared = null;
      if (process.env.DELAYS) await delayRequests(page.context(), `${process.env.DELAYS} ${name}`);
      try {
        const complaints = observe(page);
        await use(page, page.context());
        assert.deepEqual(complaints, []);
        if (isShared) shared = await cleaned(page);
      } finally {
        if (shared !== page) await page.context().close();
      }
    },
  ]);
}

/** A test at the agent with ACLs, logged in unless `secret` is empty. */
export function guarded(name, use, secret = management) {
  addTest(name, async (page) => {
    await page.goto(`${secured}/ui/mark.svg`);
    await page.evaluate((given) => sessionStorage.setItem("consul:token", given), secret);
    await use(page);
  });
}

async function newPage(options) {
  // A button that is still changing its color has no contrast to speak of.
  const context = await browser.newContext({ viewport: DESK, locale: "en-GB", reducedMotion: "reduce", ...options });
  context.setDefaultTimeout(WAIT_MS);
  await context.addInitScript(countRequests);
  return context.newPage();
}

/** Runs in the page: `window.pending` is the number of requests under way, but for blocking queries. */
function countRequests() {
  const { fetch } = window;
  window.pending = 0;
  window.fetch = async (url, options) => {
    if (String(url).includes("index=")) return fetch(url, options);
    window.pending += 1;
    try {
      const answer = await fetch(url, options);
      const text = await answer.text();
      return Object.assign(answer, { text: () => text });
    } finally {
      window.pending -= 1;
    }
  };
}

async function cleaned(page) {
  for (const event of ["pageerror", "console", "request", "requestfinished", "requestfailed"])
    page.removeAllListeners(event);
  await page.evaluate(() => sessionStorage.clear());
  // A document without scripts, in the same process.
  await page.goto(`${agent}/ui/mark.svg`);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize(DESK);
  return page;
}

/** The list that the page's faults and foreign requests go to. */
function observe(page) {
  const complaints = [];
  page.on("pageerror", (error) => complaints.push(error.stack));
  page.on("request", (request) => {
    const url = request.url();
    if (![agent, moved, large, secured, enrolled, empty].some((address) => url.startsWith(`${address}/`)))
      complaints.push(`asked for ${url}`);
  });
  page.on("console", (message) => {
    // The browser itself notes every answer of 400 and above here, and axe-core, which has no address, its own faults.
    const isOurs = message.location().url && !message.text().startsWith("Failed to load resource");
    if (message.type() === "error" && isOurs) complaints.push(message.text());
  });
  return complaints;
}

/** A third of the API's paths, chosen by `seed`, answer late, as on a busy machine. */
function delayRequests(context, seed) {
  return context.route("**/v1/**", async (route) => {
    const choice = `${seed} ${route.request().method()} ${new URL(route.request().url()).pathname}`;
    if (createHash("sha256").update(choice).digest()[0] % 3 === 0) await sleep(DELAY_MS);
    await route.fallback();
  });
}

/** Opens a page of dc1 and waits until it is there. */
export async function open(page, path, at = agent) {
  await page.goto(`${at}/ui/dc1/${path}`);
  await page.locator("h1").first().waitFor();
}

/** Goes to a page of dc1 as the history does, which costs less than loading all again, and waits for its data. */
export async function visit(page, path, at = agent) {
  if (!page.url().startsWith(`${at}/ui/dc1/`)) await open(page, path, at);
  else
    await page.evaluate((address) => {
      history.pushState(null, "", address);
      dispatchEvent(new PopStateEvent("popstate"));
    }, `/ui/dc1/${path}`);
  await settled(page);
}

/** Waits until a page has all that it asked for, and shows it. */
export async function settled(page) {
  await page.waitForFunction(() => {
    // An answer is drawn in the next frame, and the drawing may ask for more.
    window.quietFrames = window.pending ? 0 : (window.quietFrames ?? 0) + 1;
    if (window.quietFrames < 4) return false;
    window.quietFrames = 0;
    return true;
  });
}

/** axe-core finds nothing to complain about. `rules` are those that can differ from a look that has passed. */
export async function accessible(page, rules = undefined) {
  // Through the debugger, since the page's own policy forbids other scripts.
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
  const all = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"];
  const violations = await page.evaluate(
    async (runOnly) => (await window.axe.run(document, { runOnly, resultTypes: ["violations"] })).violations,
    rules && !isFull ? rules : all,
  );
  const found = violations.map(
    (violation) =>
      `${violation.id}: ${violation.nodes
        .slice(0, 3)
        .map((node) => node.html.slice(0, 160))
        .join(" | ")}`,
  );
  assert.deepEqual(found, [], `${page.url()}\n${found.join("\n")}`);
}

/** What the agent says, without the browser: JSON where it is JSON. A write must succeed. */
export async function ask(path, method = "GET", body = undefined, at = agent) {
  const sent =
    body === undefined || typeof body === "string" || body instanceof Uint8Array ? body : JSON.stringify(body);
  const headers = at === secured ? { "X-Consul-Token": management } : {};
  const answer = await fetch(at + path, { method, headers, body: sent });
  const text = await answer.text();
  assert.ok(method === "GET" || answer.ok, `${method} ${path}: ${text}`);
  return answer.headers.get("Content-Type")?.startsWith("application/json") ? JSON.parse(text) : text;
}

/** Saves the key that is being edited, and agrees to the diff. */
export async function save(page) {
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByRole("button", { name: "Store the change" }).click();
}

/** An answer of the summary of health, for tests that give their own. */
export function summaryOf(Services) {
  const rights = { SeesAllServices: true, SeesAllNodes: true, Writes: ["key"], AllowsByDefault: true };
  return { Services, Failing: [], NodeChecks: [], ...rights };
}

/** The servers' problem for a service that is missing. */
export function missingProblem(Name) {
  const texts = { Kind: "service", Name, Severity: "critical", Summary: `Service ${Name} is missing.`, Action: "" };
  return { ...texts, Details: [], Services: [Name], Missing: [Name], HasChecks: false };
}

/** Registers on a node that has no agent. */
export function register(node, what) {
  return ask("/v1/catalog/register", "PUT", { Node: node, Address: "10.20.9.9", SkipNodeUpdate: true, ...what });
}

export function deregister(node, what = {}) {
  return ask("/v1/catalog/deregister", "PUT", { Node: node, ...what });
}

/** Waits until `check` is true. */
export async function until(check, what) {
  for (const end = Date.now() + WAIT_MS; Date.now() < end;) {
    if (await check()) return;
    await sleep(50);
  }
  assert.fail(`not within ${WAIT_MS / 1000} s: ${what}`);
}
