/** Every page is accessible and no wider than the window: light, dark and 375 px wide. */

import assert from "node:assert/strict";
import { accessible, browse, PHONE, settled, visit } from "./browser.mjs";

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
