/** No editor or button undoes another client's change. The token's editor has its own file, which is in the gate. */

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { ask, browse, guarded, save, secured, settled, until, visit } from "./browser.mjs";
import { button, manage, storedAt, testEditor } from "./editors.mjs";

const { publicKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
const JWT = { Type: "jwt", Config: { JWTValidationPubKeys: [publicKey.export({ type: "spki", format: "pem" })] } };
const NOT_DELETED = "It was just changed by another client, so it was not deleted.";

testEditor("policy", {
  async create() {
    const { ID } = await manage("acl/policy", "PUT", { Name: "edited", Rules: 'acl = "write"', Datacenters: ["dc1"] });
    return { address: `acls/policies/${ID}`, ...storedAt(`acl/policy/${ID}`) };
  },
  changes: [{ Rules: 'acl = "read"\r\n' }, { Rules: 'acl = "deny"' }],
});

testEditor("role", {
  async create() {
    const { ID } = await manage("acl/role", "PUT", { Name: "edited", Policies: [{ Name: "global-management" }] });
    return { address: `acls/roles/${ID}`, ...storedAt(`acl/role/${ID}`) };
  },
  changes: [{ Policies: [] }, { TemplatedPolicies: [{ TemplateName: "builtin/dns" }] }],
});

testEditor("auth method", {
  async create() {
    await manage("acl/auth-method", "PUT", { Name: "edited", ...JWT });
    return { address: "acls/auth-methods/edited", ...storedAt("acl/auth-method/edited") };
  },
  changes: [{ MaxTokenTTL: "5m" }, { DisplayName: "Staff" }],
});

testEditor("binding rule", {
  async create() {
    await manage("acl/auth-method", "PUT", { Name: "with-rule", ...JWT });
    const { ID } = await manage("acl/binding-rule", "PUT", {
      AuthMethod: "with-rule",
      BindType: "role",
      BindName: "admins",
    });
    return { address: "acls/auth-methods/with-rule", ...storedAt(`acl/binding-rule/${ID}`) };
  },
  async reveal(page) {
    await page.getByRole("button", { name: /^role / }).click();
    await page.getByLabel("Selector").waitFor();
  },
  action: "Save the rule",
  changes: [{ BindName: "staff" }, { BindName: "guests" }],
});

testEditor("entry", {
  async create() {
    const Subsets = { first: {}, second: {}, theirs: {} };
    await manage("config", "PUT", { Kind: "service-resolver", Name: "edited", Subsets });
    return { address: "config/service-resolver/edited", ...storedAt("config/service-resolver/edited", "config") };
  },
  label: "Default subset",
  field: "DefaultSubset",
  changes: [{ ConnectTimeout: "3s" }, { Meta: { owner: "shop" } }],
});

testEditor("query", {
  async create() {
    const { ID } = await manage("query", "POST", { Name: "edited", Service: { Service: "web" } });
    return { address: `queries/${ID}`, ...storedAt(`query/${ID}`) };
  },
  label: /^Name$/,
  field: "Name",
  changes: [{ DNS: { TTL: "5s" } }, { Service: { Service: "db", NodeMeta: { rack: "a" } } }],
});

testEditor("intention", {
  async create() {
    const intention = { SourceName: "web", DestinationName: "edited", Action: "allow", Meta: { owner: "shop" } };
    const { ID } = await manage("connect/intentions", "POST", intention);
    return { address: "intentions/web:edited", ...storedAt(`connect/intentions/${ID}`) };
  },
  label: "Why",
  field: "Description",
  action: "Store it",
  changes: [{ Action: "deny" }, { Meta: { owner: "security" } }],
});

testEditor("key", {
  async create() {
    await manage("kv/edited", "PUT", "start");
    const read = async () => {
      const [{ Value, Flags }] = await manage("kv/edited");
      const [expiry] = await manage("kv-expiry/edited");
      return { Value: atob(Value), Flags, ExpireAfter: expiry?.ExpireAfter };
    };
    const change = async (fields) => {
      const { Value, Flags, ExpireAfter } = { ...(await read()), ...fields };
      await manage(`kv-expiry/edited?flags=${Flags}&expire-after=${ExpireAfter}`, "PUT", Value);
    };
    return { ...storedAt("kv/edited"), address: "kv/edited/edit", read, change };
  },
  label: "Value of edited",
  field: "Value",
  confirm: "Store the change",
  changes: [{ Flags: 7, ExpireAfter: "1h" }, { ExpireAfter: "2h" }],
});

guarded("check-and-set catches a change between the last read and the write", async (page) => {
  await manage("kv/raced", "PUT", "start");
  await visit(page, "kv/raced/edit", secured);
  await page.route("**/v1/kv/raced?cas=*", async (route) => {
    await manage("kv/raced", "PUT", "theirs");
    await route.fallback();
  });
  await page.getByLabel("Value of raced").fill("mine");
  await save(page);
  await button(page, "Take theirs").click();
  assert.equal(await manage("kv/raced?raw"), "theirs");
});

guarded("a new intention or auth method replaces no existing one", async (page) => {
  const path = "connect/intentions/exact?source=web&destination=taken";
  await manage(path, "PUT", { Action: "deny" });
  await visit(page, "intentions/create", secured);
  await page.getByLabel("From").fill("web");
  await page.getByLabel("To", { exact: true }).fill("taken");
  await button(page, "Store it").click();
  await page.getByText("This intention already exists.").waitFor();
  assert.equal((await manage(path)).Action, "deny");
  await button(page, "Cancel").click();
  await page.waitForURL(/intentions$/);
  await manage("acl/auth-method", "PUT", { Name: "taken", ...JWT });
  await visit(page, "acls/auth-methods/create", secured);
  await page.getByLabel("Name").fill("taken");
  await button(page, "Create the auth method").click();
  await page.getByText("This auth method already exists.").waitFor();
});

for (const [noun, address, request, confirm, write] of [
  ["folder", "kv/doomed/", "Delete the folder", "Delete 1 key", (name) => manage(`kv/doomed/${name}`, "PUT", "")],
  [
    "config entry",
    "config/service-defaults/doomed",
    "Delete",
    "Delete the entry",
    (name) => manage("config", "PUT", { Kind: "service-defaults", Name: "doomed", Meta: { name } }),
  ],
  [
    "intention",
    "intentions",
    "Delete web:doomed",
    "Delete it",
    (Action) => manage("connect/intentions/exact?source=web&destination=doomed", "PUT", { Action }),
  ],
])
  guarded(`the ${noun} is not deleted if it changed during the question`, async (page) => {
    await write("allow");
    await visit(page, address, secured);
    await button(page, request).click();
    await button(page, confirm).waitFor();
    await write("deny");
    await button(page, confirm).click();
    await page.getByText(NOT_DELETED).waitFor();
  });

browse("a key's draft stays in its datacenter", async (page) => {
  for (const dc of ["dc1", "dc2"]) await ask(`/v1/kv/trial/twin?dc=${dc}`, "PUT", dc);
  const value = page.getByLabel("Value of trial/twin");
  await visit(page, "kv/trial/twin/edit");
  await value.fill("mine");
  await visit(page, "../dc2/kv/trial/twin/edit");
  assert.equal(await value.inputValue(), "dc2");
  await page.goBack();
  await settled(page);
  assert.equal(await value.inputValue(), "mine");
  await button(page, "Discard my changes").click();
  await ask("/v1/kv/trial/twin?dc=dc2", "DELETE");
});

guarded("a key's draft ends with the login", async (page) => {
  await manage("kv/private", "PUT", "secret");
  await visit(page, "kv/private/edit", secured);
  await page.getByLabel("Value of private").fill("another secret");
  await button(page, "Log out").click();
  await button(page, "Discard them").click();
  await page.getByText("You need a token to see this").waitFor();
  assert.equal(await page.locator("textarea").count(), 0);
});

guarded("a policy's rules keep their Windows line endings", async (page) => {
  const { ID } = await manage("acl/policy", "PUT", { Name: "windows", Rules: 'acl = "read"\r\n' });
  await visit(page, `acls/policies/${ID}`, secured);
  await page.getByLabel("Rules").fill('# none\nacl = "deny"\n');
  await button(page, "Save").click();
  await until(async () => (await manage(`acl/policy/${ID}`)).Rules === '# none\r\nacl = "deny"\r\n', "stored");
});

test("keeping my change of one source or route keeps their changes of the others", async () => {
  const source = await readFile(new URL("../../pyconsul_agent/interfaces/http/ui/model/content.js", import.meta.url));
  const { merged } = await import(`data:text/javascript;base64,${source.toString("base64")}`);
  const [api, old] = ["api", "old"].map((Name) => ({ Name, Action: "allow" }));
  const edited = { ...api, Description: "mine" };
  const denied = { Name: "intruder", Action: "deny" };
  assert.deepEqual(merged([api, old], [edited, old], [api, denied]), [edited, denied]);

  const [a, b, c, x, y] = [..."abcxy"].map((path) => ({ Match: { HTTP: { PathPrefix: `/${path}` } } }));
  for (const [mine, theirs, both] of [
    [
      [x, b, c],
      [a, b, y],
      [x, b, y],
    ],
    [
      [a, b, x],
      [y, a, b, c],
      [y, a, b, x],
    ],
    [
      [a, b, c, x],
      [a, b, c, y],
      [a, b, c, y, x],
    ],
    [
      [a, b],
      [y, b, c],
      [y, b],
    ],
    [
      [x, b, c],
      [b, a, c],
      [x, b, c],
    ],
  ])
    assert.deepEqual(merged([a, b, c], mine, theirs), both);
  assert.deepEqual(merged([a], [a, x], [a, x, y]), [a, x, y]);
  const redirected = { ...b, Destination: { Service: "archive" } };
  assert.deepEqual(merged([a, b], [a, redirected], [a, y]), [a, redirected]);
  assert.deepEqual(merged(["dc1", "dc2"], ["dc1"], ["dc2"]), ["dc1"]);
});

guarded("Back shows a restored edit, although the form was left at its end", async (page) => {
  await page.setViewportSize({ width: 1366, height: 320 });
  await visit(page, "acls/tokens/create", secured);
  await page.getByLabel("global-management").check();
  await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  await page.getByRole("link", { name: "Nodes", exact: true }).dispatchEvent("click");
  await settled(page);
  await page.goBack();
  await settled(page);
  const note = page.getByRole("status").filter({ hasText: "unsaved" });
  assert.match(await note.innerText(), /Policies: global-management/);
  const { y } = await note.boundingBox();
  assert.ok(y >= 0 && y < 300, `the note is at ${y}`);
});

browse("typing in a restored draft does not compare its lines again", async (page) => {
  await ask("/v1/kv/trial/lines", "PUT", "one\ntwo");
  await visit(page, "kv/trial/lines/edit");
  const value = page.getByLabel("Value of trial/lines");
  await value.fill("first\nsecond");
  await visit(page, "nodes");
  await page.goBack();
  await page.getByText("2 lines removed, 2 added").waitFor();
  // Each comparison allocates one table, with a cell for each pair of lines.
  await page.evaluate(() => {
    const construct = (type, args) => ((window.tables += 1), new type(...args));
    Object.assign(window, { tables: 0, Uint16Array: new Proxy(Uint16Array, { construct }) });
  });
  await value.pressSequentially("more");
  await settled(page);
  assert.equal(await page.evaluate(() => window.tables), 0);
  await button(page, "Discard them").click();
  await ask("/v1/kv/trial/lines", "DELETE");
});
