/** An administrator with a mouse, on the enrolled cluster: nothing that was typed is lost by accident. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { accessible, browse, enrolled, settled, visit } from "./browser.mjs";
import { button } from "./editors.mjs";

const adminToken = () => readFileSync(`${process.env.ENROLLED_DATA}/admin.token`, "utf8").trim();
const link = (page, name) => page.getByRole("link", { name }).first();

async function put(path, body) {
  const headers = { "X-Consul-Token": adminToken() };
  const response = await fetch(`${enrolled}/v1/${path}`, { method: "PUT", headers, body: JSON.stringify(body) });
  return response.json();
}

function asAdministrator(name, use) {
  browse(name, async (page) => {
    await page.goto(`${enrolled}/ui/mark.svg`);
    await page.evaluate((secret) => sessionStorage.setItem("consul:token", secret), adminToken());
    await use(page);
  });
}

/** Runs `act`, and answers the browser's question that it causes. */
function answering(page, answer, act) {
  return Promise.all([page.waitForEvent("dialog").then((question) => question[answer]()), act()]);
}

asAdministrator("empty lists do not ask an administrator for another token", async (page) => {
  for (const address of ["kv", "intentions", "gateways", "config", "queries"]) {
    await visit(page, address, enrolled);
    assert.doesNotMatch(await page.locator("main .empty").first().innerText(), /another token/);
  }
});

asAdministrator("a dialog closes only on purpose", async (page) => {
  await visit(page, "intentions", enrolled);
  await link(page, "New intention").click();
  const dialog = page.getByRole("dialog");
  const field = dialog.getByLabel("From");
  const { x, y } = await dialog.boundingBox();
  await page.mouse.click(x + 8, y + 40);
  await field.hover();
  await page.mouse.down();
  await page.mouse.move(x - 20, y);
  await page.mouse.up();
  assert.ok(await dialog.isVisible());

  await field.fill("worker");
  await answering(page, "dismiss", () => page.mouse.click(5, 5));
  await answering(page, "dismiss", () => page.evaluate(() => history.back()));
  assert.equal(await field.inputValue(), "worker");
  await page.waitForURL(/create$/);
  await answering(page, "accept", () => page.mouse.click(5, 5));
  await dialog.waitFor({ state: "detached" });
});

asAdministrator("a click outside does not discard a join token", async (page) => {
  await visit(page, "machines", enrolled);
  await button(page, "Add a client").click();
  await page.getByRole("dialog").waitFor();
  await page.mouse.click(5, 5);
  assert.ok(await page.getByRole("dialog").isVisible());
});

asAdministrator("typing continues at the caret after a confirmation", async (page) => {
  await put("kv/caret", 1);
  await visit(page, "kv/caret/edit", enrolled);
  await page.locator("textarea").click();
  await page.keyboard.type("24");
  await page.keyboard.press("ArrowLeft");
  await page.keyboard.press("Control+s");
  await button(page, "Store the change").click();
  await settled(page);
  await page.keyboard.type("3");
  assert.equal(await page.locator("textarea").inputValue(), "1234");
});

asAdministrator("the form for each new object keeps its draft", async (page) => {
  for (const [address, label] of [
    ["kv/create", "Name"],
    ["kv/create", "Value"],
    ["acls/tokens/create", "Expires after"],
    ["acls/policies/create", "Rules"],
    ["acls/roles/create", "Name"],
    ["acls/auth-methods/create", "Name"],
    ["config/create", "Service or gateway"],
    ["queries/create", "Name"],
  ]) {
    await visit(page, address, enrolled);
    const field = page
      .locator("main form")
      .getByLabel(new RegExp(`^${label}`))
      .first();
    const initial = await field.inputValue();
    await field.fill("typed");
    await link(page, "Nodes").click();
    await page.goBack();
    assert.equal(await field.inputValue(), "typed", address);
    await button(page, "Discard them").click();
    await settled(page);
    assert.equal(await field.inputValue(), initial, address);
  }
});

asAdministrator("a created policy leaves no draft, and a conflict has the rules' line numbers", async (page) => {
  await visit(page, "acls/policies/create", enrolled);
  await page.getByLabel(/^Name/).fill("lines");
  await page.getByLabel("Rules").fill('# first\nacl = "read"');
  await button(page, "Create the policy").click();
  await button(page, "Save").waitFor();
  const id = page.url().split("/").pop();
  await page.getByLabel("Description").fill("mine");
  await visit(page, "acls/policies/create", enrolled);
  assert.equal(await page.getByLabel(/^Name/).inputValue(), "");

  await put(`acl/policy/${id}`, { Name: "lines", Rules: '# first\nacl = "deny"' });
  await page.goBack();
  assert.equal(await page.locator(".conflict .added .number").first().innerText(), "2");
  await accessible(page);
});

asAdministrator("a finding shows its commands as code", async (page) => {
  const Findings = [{ Kind: "test", Severity: "warning", Node: "", Summary: "The last `reload` failed.", Action: "" }];
  await page.route("**/v1/status/diagnosis*", (route) => route.fulfill({ json: { Findings } }));
  await visit(page, "overview", enrolled);
  assert.equal(await page.locator(".agent-findings code").first().innerText(), "reload");
});
