/**
 * Tests in a real browser: each gets a fresh one, and fails too if the console complains or a request leaves the agent.
 *
 * `scripts/browser-test` starts the agents and says by the environment where they are.
 */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { after, test } from "node:test";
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
export const MARKUP = `<x-evil></x-evil><img src=x onerror="evil()">"'&amp;`;
export const PHONE = { viewport: { width: 375, height: 740 }, isMobile: true, hasTouch: true };

const DELAY_MS = 700;
const FLAGS = [
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];
const browser = await chromium.launch({
  executablePath: CHROMIUM,
  args: process.getuid?.() === 0 ? ["--no-sandbox", ...FLAGS] : FLAGS,
});
after(() => browser.close());

/** Requests under way but for blocking queries. @type {WeakMap<any, Set<any>>} */
const pending = new WeakMap();

/**
 * @param {string} name
 * @param {(page: any, context: any) => Promise<void>} use
 * @param {object} [options] of the browser's context
 */
export function browse(name, use, options = {}) {
  test(name, async () => {
    const context = await browser.newContext({ viewport: { width: 1300, height: 900 }, locale: "en-GB", ...options });
    if (process.env.DELAYS) await delayRequests(context, `${process.env.DELAYS} ${name}`);
    const page = await context.newPage();
    page.setDefaultTimeout(20_000);
    const complaints = [];
    const running = new Set();
    pending.set(page, running);
    page.on("pageerror", (error) => complaints.push(error.stack));
    page.on("request", (request) => {
      const url = request.url();
      if (![agent, moved, large, secured].some((each) => url.startsWith(`${each}/`)))
        complaints.push(`asked for ${url}`);
      if (!url.includes("index=")) running.add(request);
    });
    for (const end of ["requestfinished", "requestfailed"]) page.on(end, (request) => running.delete(request));
    page.on("console", (message) => {
      // The browser itself notes every answer of 400 and above here, and axe-core, which has no address, its own faults.
      const isOurs = message.location().url && !message.text().startsWith("Failed to load resource");
      if (message.type() === "error" && isOurs) complaints.push(message.text());
    });
    try {
      await use(page, context);
      assert.deepEqual(complaints, []);
    } finally {
      await context.close();
    }
  });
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

/** Waits until a page has all that it asked for, and shows it. */
export async function settled(page) {
  const drawn = () =>
    page.evaluate(() => new Promise((resolve) => void requestAnimationFrame(() => requestAnimationFrame(resolve))));
  do {
    await until(() => !pending.get(page).size, "every answer");
    await drawn();
  } while (pending.get(page).size);
}

/** axe-core finds nothing to complain about. */
export async function accessible(page) {
  // Through the debugger, since the page's own policy forbids other scripts.
  await page.evaluate(AXE);
  const { violations } = await page.evaluate(() =>
    window.axe.run(document, { runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"] }),
  );
  const found = violations.map(
    (each) =>
      `${each.id}: ${each.nodes
        .slice(0, 3)
        .map((node) => node.html.slice(0, 160))
        .join(" | ")}`,
  );
  assert.deepEqual(found, []);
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

/** Registers on a node that has no agent. */
export function register(node, what) {
  return ask("/v1/catalog/register", "PUT", { Node: node, Address: "10.20.9.9", SkipNodeUpdate: true, ...what });
}

export function deregister(node, what = {}) {
  return ask("/v1/catalog/deregister", "PUT", { Node: node, ...what });
}

/** Waits until `check` is true. */
export async function until(check, what) {
  for (const end = Date.now() + 10_000; Date.now() < end;) {
    if (await check()) return;
    await sleep(50);
  }
  assert.fail(`not within 10 s: ${what}`);
}
