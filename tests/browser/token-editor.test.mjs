/** Saving a token never gives it back a policy that was revoked. */

import assert from "node:assert/strict";
import { guarded, secured, visit } from "./browser.mjs";
import { button, manage, storedAt, testEditor } from "./editors.mjs";

const ADMIN = { Name: "global-management" };
const SHOP = { Name: "shop" };
await manage("acl/policy", "PUT", SHOP);

async function createToken(fields) {
  const { AccessorID } = await manage("acl/token", "PUT", fields);
  return { address: `acls/tokens/${AccessorID}`, ...storedAt(`acl/token/${AccessorID}`) };
}

testEditor("token", {
  create: () =>
    createToken({ Policies: [ADMIN, SHOP], ExpirationTTL: "1h", TemplatedPolicies: [{ TemplateName: "builtin/dns" }] }),
  changes: [{ Policies: [SHOP] }, { Policies: [] }],
});

guarded("keeping an added policy does not keep a revoked one", async (page) => {
  const token = await createToken({ Description: "Deploys the shop", Policies: [ADMIN] });
  await visit(page, token.address, secured);
  await page.getByLabel("shop", { exact: true }).check();
  await token.change({ Policies: [] });
  await button(page, "Save").click();
  await page.locator(".conflict .removed", { hasText: "Policies: global-management" }).waitFor();
  await button(page, "Keep my changes").click();
  await button(page, "Save").click();
  await page.getByText("Grants shop.").waitFor();
});

guarded("a token is compared with the primary datacenter's, not with a lagging replica", async (page) => {
  const token = await createToken({ Policies: [ADMIN] });
  const replica = await token.read();
  await page.route("**/v1/acl/replication*", (route) => route.fulfill({ json: { SourceDatacenter: "primary" } }));
  await page.route("**/v1/acl/token/*dc=primary", (route) => route.fulfill({ json: { ...replica, Policies: [] } }));
  await visit(page, token.address, secured);
  await page.getByLabel("Description").fill("mine");
  await button(page, "Save").click();
  await page.getByText("Nothing was saved").waitFor();
  assert.deepEqual(await token.read(), replica);
});
