/** Who changed what and when, and the ways back, at the agent with ACLs. */

import assert from "node:assert/strict";
import { accessible, ask, guarded, MARKUP, open as openAt, secured, settled, until } from "./browser.mjs";

const open = (page, path) => openAt(page, path, secured);
const manage = (path, method, body) => ask(`/v1/${path}`, method, body, secured);
const lineOf = (page, hasText) => page.locator(".commits > li", { hasText });
const press = (within, name) => within.getByRole("button", { name }).click();

/** A new token, with a function that writes by it. */
async function writer(Description, Rules) {
  const policy = await manage("acl/policy", "PUT", { Name: `p-${crypto.randomUUID()}`, Rules });
  const token = await manage("acl/token", "PUT", { Description, Policies: [{ ID: policy.ID }] });
  const send = (path, method, body) =>
    manage(`${path}${path.includes("?") ? "&" : "?"}token=${token.SecretID}`, method, body);
  return { ...token, send };
}

/** The time of the latest such change, as a page's `datetime` has it. */
async function timeOf(query) {
  return new Date((await manage(`changes?${query}&newest&limit=1`)).Changes[0].Time).toISOString();
}

guarded("who cut checkout off from tax, and when? And it is undone", async (page) => {
  const Proxy = { DestinationServiceName: "checkout", Upstreams: [{ DestinationName: "tax", LocalBindPort: 9000 }] };
  for (const Service of [
    { Service: "tax" },
    { Service: "checkout" },
    { Service: "checkout-proxy", Kind: "connect-proxy", Port: 1, Proxy },
  ])
    await manage("catalog/register", "PUT", { Node: "shop", Address: "10.0.0.2", Service });
  const intention = "connect/intentions/exact?source=checkout&destination=tax";
  await manage(intention, "PUT", { Action: "allow" });
  const dana = await writer(`Dana ${MARKUP}`, 'service "tax" { policy = "read" intentions = "write" }');
  await dana.send(intention, "PUT", { Action: "deny" });
  await manage(`acl/token/${dana.AccessorID}`, "DELETE");

  await open(page, "overview");
  const denied = page.locator(".trouble", { hasText: "checkout → tax" });
  await denied.getByRole("link", { name: `Dana ${MARKUP} (deleted)` }).waitFor();
  await denied.locator(`time[datetime="${await timeOf("kind=config&name=tax")}"]`).click();
  const change = lineOf(page, "from checkout: allowed → denied");
  await change.getByText("Dana").waitFor();
  assert.equal(await change.getAttribute("class"), "marked");
  await lineOf(page, /token Dana.*: deleted/).waitFor();
  assert.equal(await page.locator("x-evil, img").count(), 0);
  await accessible(page);

  await press(change, "Undo");
  await page.locator(".diff .added", { hasText: '"Action": "allow"' }).waitFor();
  await press(page, "Restore it");
  await lineOf(page, "from checkout: denied → allowed").waitFor();
  assert.deepEqual(await manage("connect/intentions/check?source=checkout&destination=tax"), { Allowed: true });
  await manage("catalog/deregister", "PUT", { Node: "shop" });
});

guarded("a deleted tree is undone, after a preview", async (page) => {
  const keys = ["trial/tree/a", "trial/tree/b", "trial/tree/deep/c"];
  for (const key of keys) await manage(`kv/${key}`, "PUT", key);
  await open(page, "kv/trial/tree/");
  await lineOf(page, "deep/c").waitFor();
  await press(page, "Delete the folder");
  await page.getByText("This can be undone for as long as the journal keeps their values.").waitFor();
  await press(page, "Delete 3 keys");
  await page.waitForURL("**/kv/trial/");
  await press(lineOf(page, "trial/tree/: 3 keys deleted"), "Undo");
  await page.getByText("3 keys will be brought back.").waitFor();
  assert.deepEqual(await page.locator(".plan code").allTextContents(), keys);
  assert.equal(await manage("kv/trial/tree/?keys"), "");
  await accessible(page);
  await press(page, "Roll back 3 keys");
  await lineOf(page, "trial/tree/: 3 keys created").waitFor();
  for (const key of keys) assert.equal(await manage(`kv/${key}?raw`), key);
});

guarded("a rollback of a tree spares a held lock, and writes nothing that its preview has not shown", async (page) => {
  const set = (value) =>
    manage(
      "txn",
      "PUT",
      ["a", "b"].map((name) => ({ KV: { Verb: "set", Key: `trial/import/${name}`, Value: btoa(value) } })),
    );
  for (const value of ["old", "new"]) await set(value);
  const session = await manage("session/create", "PUT", {});
  await manage(`kv/trial/import/b?acquire=${session.ID}`, "PUT", "held");
  await open(page, "kv/trial/import/");
  await lineOf(page, "trial/import/b: locked").waitFor();
  await press(lineOf(page, "2 keys changed"), "Undo");
  await page.locator(".plan li", { hasText: "trial/import/b" }).getByText("locked, stays").waitFor();
  await manage("kv/trial/import/c", "PUT", "meanwhile");
  await press(page, "Roll back 1 key");
  await page.getByText("Nothing was rolled back").waitFor();
  assert.equal(await manage("kv/trial/import/a?raw"), "new");
  await manage(`session/destroy/${session.ID}`, "PUT");
  await lineOf(page, "trial/import/b: released").waitFor();
});

guarded("undoing a change to Vault's storage warns and needs the prefix typed", async (page) => {
  for (const name of ["keyring", "seal-config"]) await manage(`kv/trial/safe/core/${name}`, "PUT", name);
  await manage("kv/trial/safe/?recurse", "DELETE");
  await open(page, "kv/trial/safe/");
  await press(lineOf(page, "2 keys deleted"), "Undo");
  await page.getByText("This changes trial/safe/, and Vault keeps its state there.").waitFor();
  assert.ok(await page.getByRole("button", { name: "Roll back 2 keys" }).isDisabled());
  await page.locator("dialog input").fill("trial/safe/core/");
  await press(page, "Roll back 2 keys");
  await lineOf(page, "2 keys created").waitFor();
});

guarded("a tree whose values are not kept cannot be undone, and the page names them", async (page) => {
  for (const name of "ab") await manage(`kv/unkept/${name}`, "PUT", name);
  await manage("kv/unkept/?recurse", "DELETE");
  await open(page, "kv/unkept/");
  await press(lineOf(page, "2 keys deleted"), "Undo");
  await page.locator(".plan li", { hasText: "unkept/a" }).getByText("value not kept").waitFor();
  assert.deepEqual(await page.locator("dialog button").allTextContents(), ["the whole store", "Close"]);
});

guarded("a deleted key is found by the search and in the history", async (page) => {
  for (const name of ["lost-key", "lost-and-back"])
    for (const method of ["PUT", "DELETE"]) await manage(`kv/trial/${name}`, method, "x");
  await manage("kv/trial/lost-and-back", "PUT", "x");
  await open(page, "kv");
  await page.getByPlaceholder("Search every key").fill("lost");
  const deleted = page.getByRole("region", { name: "Recently deleted" });
  await until(
    async () => (await deleted.locator("li > a:first-child").allTextContents()).join() === "trial/lost-key",
    "only the deleted one",
  );
  await page.getByRole("link", { name: "Deleted keys" }).click();
  await lineOf(page, "trial/lost-key: deleted").getByRole("link", { name: "trial/lost-key" }).click();
  await page.getByRole("button", { name: "Compare and roll back" }).waitFor();
});

guarded("a key's earlier values are forgotten, and a server that has not confirmed it is named", async (page) => {
  for (const value of ["leaked", "fresh"]) await manage("kv/trial/password", "PUT", value);
  await open(page, "kv/trial/password/edit");
  await page.route("**/changes/forget*", (route) => route.fulfill({ json: { Pending: ["server9"] } }), { times: 1 });
  for (const words of ["Not confirmed by server9", "were erased"]) {
    await press(page, "Forget its earlier values");
    await press(page, "Forget them");
    await page.getByText(words).waitFor();
  }
  await page.getByText("value not kept").waitFor();
  assert.doesNotMatch(JSON.stringify(await manage("changes?key=trial/password&values")), new RegExp(btoa("leaked")));
});

guarded("the history is narrowed to a token and to a time", async (page) => {
  const robot = await writer("robot", 'key_prefix "trial/" { policy = "write" }');
  await robot.send("kv/trial/first", "PUT", "1");
  await manage("kv/trial/other", "PUT", "1");
  const second = Math.floor(Date.now() / 1000 + 1) * 1000;
  await until(() => Date.now() > second, "the next second");
  await robot.send("kv/trial/second", "PUT", "2");
  const shows = (...keys) =>
    until(
      async () => (await page.locator(".commits > li > div > a").allTextContents()).join() === keys.join(),
      `${keys}`,
    );
  await open(page, `acls/tokens/${robot.AccessorID}`);
  await page.getByRole("link", { name: "What it wrote" }).click();
  await shows("trial/second", "trial/first");
  const local = new Date(second).toLocaleString("sv").replace(" ", "T").replace(/:00$/, "");
  await page.getByLabel("From", { exact: true }).fill(local);
  await shows("trial/second");
  await page.getByLabel("From", { exact: true }).fill("");
  await page.waitForURL((url) => !url.searchParams.has("since"));
  await settled(page);
  await page.getByLabel("To", { exact: true }).fill(local);
  await shows("trial/first");
});

guarded("a timeline says what a check answered, and what changed in a registration", async (page) => {
  const set = (Port, Status, Output) =>
    manage("catalog/register", "PUT", {
      Node: "told",
      Address: "10.0.0.3",
      Service: { Service: "teller", Port },
      Check: { Name: "up", ServiceID: "teller", Status, Output },
    });
  await set(80, "passing", "fine");
  await set(8080, "critical", `refused ${MARKUP}`);
  await open(page, "services/teller/timeline");
  await page.locator(".changes li", { hasText: "passing → critical" }).getByText(`refused ${MARKUP}`).waitFor();
  await page.locator(".changes li", { hasText: "changed by" }).getByText("Port: 80 → 8080").waitFor();
  await manage("catalog/deregister", "PUT", { Node: "told" });
});

guarded("a deleted config entry is restored from its page, unless another is there meanwhile", async (page) => {
  const entry = { Kind: "service-resolver", Name: "mortal", ConnectTimeout: "7s" };
  await manage("config", "PUT", entry);
  await manage("config/service-resolver/mortal", "DELETE");
  await open(page, "config/service-resolver/mortal");
  await press(lineOf(page, "deleted"), "Undo");
  await page.locator(".diff").waitFor();
  await manage("config", "PUT", { ...entry, ConnectTimeout: "9s" });
  await press(page, "Restore it");
  await page.getByText("It was just changed by another client").waitFor();
  await press(lineOf(page, "deleted"), "Undo");
  await page.getByText("It has changed since.").waitFor();
  await press(page, "Restore it");
  await page.getByText("Restored: ").waitFor();
  assert.equal((await manage("config/service-resolver/mortal")).ConnectTimeout, "7s");
});

guarded(
  "without acl:read the history says that actors are hidden",
  async (page) => {
    await manage("kv/trial/seen", "PUT", "1");
    await open(page, "history");
    await lineOf(page, "trial/seen: created by a token").waitFor();
    await page.getByText("The token that made a change is hidden without acl:read.").waitFor();
  },
  (await writer("onlooker", 'key_prefix "trial/" { policy = "read" }')).SecretID,
);
