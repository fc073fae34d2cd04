/** Every page is accessible and no wider than the window: light, dark and 375 px wide. At rest, it is idle. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { accessible, agent, browse, deregister, empty, PHONE, register, secured, settled, visit } from "./browser.mjs";

const PAGES = [
  "overview",
  "services",
  "services/payments/instances",
  "services/checkout/topology",
  "services/catalog/routing",
  "services/payments/timeline",
  "services/nobody/instances",
  "nodes",
  "nodes/data-01/health-checks",
  "nodes/nobody",
  "peers",
  "kv",
  "kv/config/",
  "kv/config/payments/settings.json/edit",
  "kv/assets/logo.png/edit",
  "kv/create",
  "intentions",
  "intentions/create",
  "gateways",
  "config",
  "config/service-resolver/catalog",
  "config/create",
  "queries",
  "queries/create",
  "history",
  "history?kind=config&type=service-intentions",
  `history?at=${new Date().toISOString()}`,
  "acls/tokens",
  "nowhere",
];

browse("every page is accessible in light and in dark", async (page) => {
  for (const path of PAGES) {
    await page.emulateMedia({ colorScheme: "light" });
    await visit(page, path);
    await accessible(page);
    await page.emulateMedia({ colorScheme: "dark" });
    await settled(page);
    await accessible(page, ["color-contrast", "link-in-text-block"]);
  }
});

browse("every page is accessible 375 px wide, and no wider", async (page) => {
  await page.setViewportSize(PHONE.viewport);
  for (const path of PAGES) {
    await visit(page, path);
    await accessible(page, ["target-size", "scrollable-region-focusable", "link-name", "button-name"]);
    const excess = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
    assert.ok(excess <= 0, `${path} is ${excess} px too wide`);
  }
});

for (const [state, at] of Object.entries({ filled: agent, empty, denied: secured }))
  browse(`no ${state} page repeats a request while nothing changes`, async (page) => {
    const sent = [];
    page.on("request", (request) => sent.push(request.url()));
    const assertIdle = async (what) => {
      sent.length = 0;
      // A page that asks whenever it is drawn sends dozens in this time, and the shortest interval is 5 s.
      await sleep(600);
      const repeated = [...Map.groupBy(sent, String)].filter(([, all]) => all.length > 2).map(([url]) => url);
      assert.deepEqual(repeated, [], what);
    };
    for (const path of [...PAGES, "acls/policies", "acls/roles", "acls/auth-methods", "acls/tokens/create"]) {
      await visit(page, path, at);
      await assertIdle(path);
    }
    await visit(page, "kv", at);
    await page.getByLabel("Search every key").fill("app");
    await settled(page);
    await assertIdle("the search for keys");
  });

browse("a long address leaves room for its instance's ID and node on a phone", async (page) => {
  const Address = "payments-database.cluster-c8kq2lxw7.eu-central-1.rds.example.com";
  await register("far-away", { Service: { ID: "long-1", Service: "long", Address, Port: 5432 } });
  await page.setViewportSize(PHONE.viewport);
  await visit(page, "services/long/instances");
  const [id, node] = await Promise.all(
    ["b", ".soft"].map((part) => page.locator(`.instance summary > ${part}`).boundingBox()),
  );
  assert.ok(id.width > 100 && node.height < 30, JSON.stringify([id, node]));
  await deregister("far-away");
});
