/** No page shows health as current while its agent is frozen or has no leader, and nothing else raises that alarm. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { accessible, agent, ask, browse, guarded, management, open, register, visit } from "./browser.mjs";

const [SERVING, ...OTHERS] = (process.env.SERVER_PIDS ?? "").split(",").map(Number);
const NOTICED_MS = 30_000;
const HEALTH_PAGES = [
  "overview",
  "services",
  "services/db/instances",
  "services/db/topology",
  "services/db/routing",
  "services/db/timeline",
  "nodes",
  "nodes/server2/health-checks",
  "nodes/db-b/health-checks",
  "gateways",
  "machines",
  "peers",
  "peers/west",
];

for (const [node, Status] of [
  ["db-a", "passing"],
  ["db-b", "critical"],
])
  await register(node, {
    Service: { Service: "db", Meta: { "pyconsul-role": "primary" } },
    Check: { Name: "role", ServiceID: "db", Status },
  });
await register("db-a", { Service: { Service: "door", Kind: "terminating-gateway", Port: 8443 } });
await ask("/v1/config", "PUT", { Kind: "terminating-gateway", Name: "door", Services: [{ Name: "db" }] });
await ask("/v1/peering/token", "POST", { PeerName: "west", ServerExternalAddresses: ["127.0.0.1:1"] });

const note = (page, hasText) => page.locator("main .page-note", { hasText });
const live = (page) => page.getByText("Live", { exact: true });

/** Goes to a page without waiting for its requests, which a frozen agent never answers. */
async function turnTo(page, path) {
  await page.evaluate(async (address) => {
    history.pushState(null, "", address);
    dispatchEvent(new PopStateEvent("popstate"));
    for (let frames = 0; frames < 3; frames += 1) await new Promise(requestAnimationFrame);
  }, `/ui/dc1/${path}`);
}

async function assertAllOld(page, reason) {
  for (const path of HEALTH_PAGES) {
    await turnTo(page, path);
    assert.ok(await note(page, reason).isVisible(), `${path} has no note`);
    assert.equal(await live(page).count(), 0, path);
    const unmarked = await page
      .locator("main .word.passing:not(.changes *)")
      .evaluateAll(
        (words) => words.filter((word) => !getComputedStyle(word, "::after").content.includes("old")).length,
      );
    assert.equal(unmarked, 0, path);
  }
  await turnTo(page, "overview");
}

async function whileStopped(pids, use) {
  for (const pid of pids) process.kill(pid, "SIGSTOP");
  try {
    await use();
  } finally {
    for (const pid of pids) process.kill(pid, "SIGCONT");
  }
}

/** Opens a tab that counts in `window.alarms` how often it said that its data is old. */
async function watchedTab(page, path) {
  await page.addInitScript((secret) => {
    sessionStorage.setItem("consul:token", secret);
    window.alarms = 0;
    const count = () => document.querySelector(".page-note, .line.lost") && (window.alarms += 1);
    new MutationObserver(count).observe(document, { childList: true, subtree: true });
  }, management);
  await open(page, path);
  return page;
}

browse(
  "many tabs on a quiet cluster raise no alarm, although their blocking queries take every connection",
  async (page, context) => {
    const tabs = [];
    for (let number = 0; number < 7; number += 1)
      tabs.push(await watchedTab(number ? await context.newPage() : page, "services"));
    await sleep(NOTICED_MS);
    for (const tab of tabs) assert.equal(await tab.evaluate(() => window.alarms), 0);
  },
  {},
);

browse(
  "a slow line and a laptop that slept raise no alarm",
  async (page) => {
    await page.clock.install();
    await watchedTab(page, "services");
    await live(page).waitFor();
    let heartbeats = 0;
    await page.route(`${agent}/v1/**`, async (route) => {
      await sleep(9000);
      heartbeats += Number(route.request().url().includes("status/leader"));
      await route.fallback();
    });
    await page.waitForRequest(/status\/leader/);
    await page.clock.fastForward("02:00:00");
    await sleep(NOTICED_MS);
    assert.ok(heartbeats >= 2);
    assert.equal(await page.evaluate(() => window.alarms), 0);
    await page.unrouteAll({ behavior: "ignoreErrors" });
  },
  {},
);

guarded("every page that shows health says that it is old, under a frozen agent and without a leader", async (page) => {
  for (const path of HEALTH_PAGES.toReversed()) await visit(page, path);
  await live(page).waitFor();
  for (const [pids, reason] of [
    [[SERVING], "The agent is not responding."],
    [OTHERS, "The cluster has no leader."],
  ]) {
    await whileStopped(pids, async () => {
      await note(page, reason).waitFor({ timeout: NOTICED_MS });
      await assertAllOld(page, reason);
      assert.match(await page.locator("h1").innerText(), /not known|No leader/);
      await turnTo(page, "services/db/instances");
      await page.getByText("1 healthy, 1 on standby").waitFor();
      await accessible(page);
      await turnTo(page, "overview");
    });
    await live(page).waitFor();
    await page.locator("main .page-note").waitFor({ state: "detached" });
  }
});
