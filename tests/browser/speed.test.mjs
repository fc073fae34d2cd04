/** How fast it is, and how little it asks for. */

import assert from "node:assert/strict";
import { agent, browse, isFull, large, open, summaryOf, until, visit } from "./browser.mjs";
import { longestTask, workOf, workUntil } from "./measure.mjs";

const { LARGE_PID = "", TIMES = "" } = process.env;

/**
 * Judges a time only where it was asked for (`TIMES=1`): a busy machine proves nothing.
 * @param {number} took
 * @param {number} limit
 */
function within(took, limit) {
  if (TIMES) assert.ok(took <= limit, `${Math.round(took)} ms`);
}

/** A test with much data, in a window of its own. */
function measured(name, use) {
  if (isFull) browse(name, use, {});
}

/** Marks when the first service is there. */
function markFirstRow() {
  const observer = new MutationObserver(() => {
    if (!document.querySelector(".rows .row, .fleet a")) return;
    performance.mark("first-row");
    observer.disconnect();
  });
  observer.observe(document, { childList: true, subtree: true });
}

for (const path of ["overview", "services"]) {
  measured(`${path} shows 1,000 services with 5,000 instances after 300 ms of work`, async (page) => {
    await page.addInitScript(markFirstRow);
    const before = await workOf(LARGE_PID);
    let answering = 0;
    const drawing = await workUntil(page, "first-row", async () => {
      await page.goto(`${large}/ui/dc2/${path}`);
      await page.locator(".rows .row, .fleet a").first().waitFor();
      answering = (await workOf(LARGE_PID)) - before;
    });
    const took = await page.evaluate(() => performance.getEntriesByName("first-row")[0].startTime);
    console.log(`      agent ${answering} ms, page ${Math.round(drawing)} ms; ${Math.round(took)} ms by the clock`);
    within(answering + drawing, 300);
  });
}

measured("100,000 keys are browsed without a task over 50 ms", async (page) => {
  await page.goto(`${large}/ui/dc2/kv`);
  await page.locator(".row a").first().waitFor();
  const longest = await longestTask(page, async () => {
    await page.locator(".row a", { hasText: "load/" }).click();
    await page.getByText("item-000010").waitFor();
    await page.locator(".row a", { hasText: "load/" }).focus();
    await page.keyboard.press("End");
    await page.getByText("item-099999").waitFor();
    await page.getByRole("searchbox").pressSequentially("999", { delay: 30 });
    await page.locator(".found").waitFor();
  });
  console.log(`      longest task ${Math.round(longest)} ms`);
  within(longest, 50);
});

measured("Ctrl K searches 100,000 keys with one request, and without a task over 50 ms", async (page) => {
  await page.goto(`${large}/ui/dc2/queries`);
  await page.locator("h1").waitFor();
  const listings = [];
  page.on("request", (request) => request.url().includes("/v1/kv/") && listings.push(request));
  const longest = await longestTask(page, async () => {
    await page.keyboard.press("Control+k");
    await page.keyboard.type("item");
    await page.getByText("item-000010").waitFor();
    await page.keyboard.type("-099999", { delay: 30 });
    await page.getByRole("option", { name: "item-099999" }).waitFor();
  });
  console.log(`      longest task ${Math.round(longest)} ms`);
  within(longest, 50);
  assert.equal(listings.length, 1);
});

browse(
  "a first visit takes three files",
  async (page) => {
    const files = [];
    page.on("request", (request) => /\/v1\/|\.svg/.test(request.url()) || files.push(request));
    await open(page, "services");
    await page.locator(".rows .row").first().waitFor();
    const paths = files.map((request) => new URL(request.url()).pathname);
    assert.deepEqual(paths.sort(), ["/ui/app.js", "/ui/dc1/services", "/ui/diff.min.js", "/ui/style.css"]);
  },
  {},
);

browse("at rest a page holds at most three blocking queries, a hidden one none", async (page) => {
  const running = new Set();
  page.on("request", (request) => request.url().includes("index=") && running.add(request));
  for (const end of ["requestfinished", "requestfailed"]) page.on(end, (request) => running.delete(request));
  const paths = () => [...running].map((request) => new URL(request.url()).pathname.slice(4)).sort();
  for (const [path, ...own] of [
    ["overview"],
    ["services/payments/instances", "health/service/payments"],
    ["nodes", "catalog/nodes"],
    ["intentions", "connect/intentions"],
    ["kv/motd/edit", "kv/", "kv/motd"],
  ]) {
    await visit(page, path);
    const wanted = [...own, "internal/ui/health-summary"].sort();
    await until(() => paths().join() === wanted.join(), `${path} holds ${wanted}`);
  }
  await page.evaluate(() => {
    Object.defineProperty(document, "hidden", { value: true });
    document.dispatchEvent(new Event("visibilitychange"));
  });
  await until(() => !running.size, "none is left");
});

measured("5,000 services do not stop the page while one searches and scrolls", async (page) => {
  const many = Array.from({ length: 5000 }, (_, number) => ({
    Name: `service-${number}`,
    Tags: ["http", `v${number % 9}`],
    Nodes: [`node-${number % 700}`, `node-${(number * 7) % 700}`],
    Instances: 2,
  }));
  await page.route("**/health-summary*", (route) =>
    route.request().url().includes("index=")
      ? undefined
      : route.fulfill({ json: summaryOf(many), headers: { "X-Consul-Index": "7" } }),
  );
  const longest = await longestTask(page, async () => {
    await page.goto(`${agent}/ui/dc1/services`);
    await page.locator(".rows .row").first().waitFor();
    await page.getByRole("searchbox").pressSequentially("service-49", { delay: 30 });
    await page.getByText("111 services", { exact: true }).waitFor();
    await page.getByRole("searchbox").fill("");
    // Services that earlier tests left missing are counted too.
    await page.getByText(/^5,0\d\d services$/).waitFor();
    await page.keyboard.press("ArrowDown");
    await page.keyboard.press("End");
    await page.waitForFunction(() => document.activeElement.textContent.startsWith("service-") && scrollY > 100_000);
  });
  console.log(`      longest task ${Math.round(longest)} ms`);
  within(longest, 100);
  assert.ok((await page.locator(".rows .row").count()) < 80, "only rows in sight exist");
});
