/** Texts that are put together from data read well, and agree from page to page. */

import assert from "node:assert/strict";
import { ask, browse, deregister, guarded, register, secured, visit } from "./browser.mjs";
import { button } from "./editors.mjs";

browse("a TTL check has no interval", async (page) => {
  await ask("/v1/agent/service/register", "PUT", { Name: "ticking", Check: { TTL: "1h" } });
  await visit(page, "services/ticking/instances");
  await page.locator(".instance small", { hasText: /^ttl$/ }).waitFor();
  await ask("/v1/agent/service/deregister/ticking", "PUT");
});

browse("the question before an entry is deleted fits every kind", async (page) => {
  await visit(page, "config/terminating-gateway/partners");
  await button(page, "Delete").click();
  await page.getByText("The settings in this terminating-gateway entry no longer apply.").waitFor();
  await button(page, "Cancel").click();
});

guarded("an auth method offers each validity of its tokens once", async (page) => {
  await visit(page, "acls/auth-methods/create", secured);
  const options = await page.getByLabel("Tokens are valid in").locator("option").allTextContents();
  assert.deepEqual(options, ["this datacenter", "every datacenter"]);
});

browse("two spellings of a service are one service on every page", async (page) => {
  const Proxy = { DestinationServiceName: "porch", Upstreams: [{ DestinationName: "front", LocalBindPort: 9000 }] };
  await register("spelled", { Service: { Service: "porch" } });
  await register("spelled", { Service: { Service: "porch-proxy", Kind: "connect-proxy", Port: 1, Proxy } });
  await register("spelled", { Service: { ID: "lower", Service: "front" } });
  await register("spelled", { Service: { ID: "upper", Service: "Front" } });
  await visit(page, "services");
  await page.getByRole("searchbox").fill("spelled");
  const row = page.locator(".row", { hasText: /^front/i });
  await row.locator(".word", { hasText: "2" }).waitFor();
  assert.equal(await row.count(), 1);
  await visit(page, "services/porch/topology");
  await page
    .locator("main")
    .getByText(/^front$/i)
    .first()
    .waitFor();
  assert.doesNotMatch(await page.locator("main").innerText(), /denied/);
  await deregister("spelled");
});
