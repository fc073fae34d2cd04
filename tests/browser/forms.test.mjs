/** Intentions and forms lose nothing, show no outdated answer, and explain their errors. */

import assert from "node:assert/strict";
import { guarded, secured, until, visit as visitAt } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

const visit = (page, path) => visitAt(page, path, secured);
const intention = (source, destination) => `connect/intentions/exact?source=${source}&destination=${destination}`;

async function editJson(page, change) {
  await button(page, "JSON").click();
  const text = page.locator("main textarea");
  await text.fill(JSON.stringify(change(JSON.parse(await text.inputValue()))));
}

for (const [DestinationName, Meta] of [
  ["with-meta", { owner: "shop" }],
  ["with-id", {}],
])
  guarded(`an intention ${DestinationName} stays as it is when its neighbors change`, async (page) => {
    await manage("connect/intentions", "POST", { SourceName: "first", DestinationName, Action: "allow", Meta });
    const read = (source) => manage(intention(source, DestinationName));
    const { ID } = await read("first");
    await visit(page, "intentions/create");
    await page.getByLabel("From").fill("second");
    await page.getByLabel("To", { exact: true }).fill(DestinationName);
    await button(page, "Store it").click();
    await until(async () => (await read("second")).Action === "allow", "stored");

    await visit(page, `config/service-intentions/${DestinationName}`);
    await editJson(page, (entry) => ({ ...entry, Sources: [...entry.Sources, { Name: "third", Action: "deny" }] }));
    await button(page, "Save").click();
    await page.locator(".commits > li", { hasText: "third" }).getByRole("button", { name: "Undo" }).click();
    assert.equal((await read("third")).Action, "deny");
    await button(page, "Restore it").click();
    await page.getByText("Restored: ").waitFor();
    assert.equal((await read("third")).Action, undefined);
    const first = await read("first");
    assert.deepEqual([first.ID, first.Meta ?? {}], [ID, Meta]);
  });

guarded("the intention test works without intentions, trims blanks, and follows a change", async (page) => {
  await page.route(/v1\/connect\/intentions\?/, (route) => route.fulfill({ json: [] }), { times: 1 });
  await visit(page, "intentions");
  await page.getByText("No intentions yet").waitFor();
  assert.ok(await button(page, "Ask").isVisible());
  await manage(intention("asker", "asked"), "PUT", { Action: "allow" });
  await page.reload();
  await page.getByLabel("Source", { exact: true }).fill("asker ");
  await page.getByLabel("Destination", { exact: true }).fill(" asked");
  await button(page, "Ask").click();
  await page.getByText("Yes, asker may connect to asked.").waitFor();
  await manage(intention("asker", "asked"), "PUT", { Action: "deny" });
  await page.getByText("No, asker may not connect to asked.").waitFor();
});

guarded("Esc asks before it discards an edited intention, every time", async (page) => {
  await visit(page, "intentions/create");
  await page.getByLabel("From").fill("precious");
  const questions = [];
  page.on("dialog", (question) => (questions.push(question.message()), question.dismiss()));
  for (const presses of [1, 2, 3]) {
    await page.keyboard.press("Escape");
    await until(() => questions.length === presses, "it asks");
  }
  page.removeAllListeners("dialog");
  assert.equal(await page.getByLabel("From").inputValue(), "precious");
  await button(page, "Cancel").click();
});

guarded("a query's result goes when the query changes, and JSON of a wrong type is explained", async (page) => {
  const { ID } = await manage("query", "POST", { Name: "outdated", Service: { Service: "consul" } });
  await visit(page, `queries/${ID}`);
  await button(page, "Run it").click();
  await page.getByText("1 instance from dc1").waitFor();
  await page.getByLabel("Service", { exact: true }).fill("other");
  await button(page, "Save").click();
  await page.getByText("1 instance from dc1").waitFor({ state: "detached" });

  await editJson(page, (query) => ({ ...query, Service: { Service: "other", Tags: "primary" } }));
  await button(page, "Form").click();
  await page.getByText("Service.Tags must be a list.").waitFor();
  assert.match(await page.locator("main textarea").inputValue(), /"primary"/);
});

const queries = await manage("acl/policy", "PUT", { Name: "queries", Rules: 'query_prefix "" { policy = "write" }' });
const queryWriter = await manage("acl/token", "PUT", { Policies: [{ ID: queries.ID }] });
guarded(
  "a query whose token is hidden says why it cannot be saved",
  async (page) => {
    const query = { Name: "tokened", Token: queryWriter.SecretID, Service: { Service: "web" } };
    await visit(page, `queries/${(await manage("query", "POST", query)).ID}`);
    await page.getByLabel("Service", { exact: true }).fill("other");
    await button(page, "Save").click();
    await page.getByText("This query has a token that only acl:write may read").waitFor();
  },
  queryWriter.SecretID,
);

guarded("a subset cannot take another's name, and an entry cannot be renamed", async (page) => {
  await manage("config", "PUT", { Kind: "service-resolver", Name: "split", Subsets: { v1: {}, v2: {} } });
  await visit(page, "config/service-resolver/split");
  await page.getByLabel("Name of subset 2").fill("v1");
  await page.keyboard.press("Tab");
  await page.getByText("The name v1 is taken by another subset.").waitFor();
  assert.equal(await page.getByLabel("Name of subset 2").inputValue(), "v2");
  await editJson(page, (entry) => ({ ...entry, Name: "renamed" }));
  await button(page, "Save").click();
  await page.getByText("An entry cannot be renamed").waitFor();
});

guarded("a key that is deleted during an edit can be created again", async (page) => {
  await manage("kv/vanishing?flags=7", "PUT", "before");
  await visit(page, "kv/vanishing/edit");
  await page.getByLabel("Value of vanishing").fill("mine");
  await manage("kv/vanishing", "DELETE");
  await button(page, "Create it again").click();
  await page.getByText("vanishing was stored").waitFor();
  const [{ Value, Flags }] = await manage("kv/vanishing");
  assert.deepEqual([atob(Value), Flags], ["mine", 7]);
});

guarded("a new key that ends with a slash takes no value", async (page) => {
  await visit(page, "kv/create");
  await page.getByLabel("Name").fill("slashed/");
  await page.locator("main textarea").fill("unseen");
  await page.locator("main button[type=submit]").click();
  await page.getByText("A name that ends with a slash is a folder.").waitFor();
  assert.equal(await manage("kv/slashed/"), "");
});

guarded("a token whose response was lost is created once, and a wrong expiry is explained", async (page) => {
  await visit(page, "acls/tokens/create");
  await page.getByLabel("Description").fill("created once");
  await page.getByLabel("Expires after").fill("1d");
  await button(page, "Create the token").click();
  await page.getByText("“1d” is not a duration. Use s, m or h").waitFor();
  await page.getByLabel("Expires after").fill("24h");
  await page.route(/v1\/acl\/token\?/, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await button(page, "Create the token").click();
  await page.getByText("not responding").waitFor();
  await button(page, "Create the token").click();
  await page.getByRole("heading", { name: "created once" }).waitFor();
  assert.equal((await manage("acl/tokens")).filter((token) => token.Description === "created once").length, 1);
});

guarded("a new policy grants nothing, and a mistyped level is named", async (page) => {
  await visit(page, "acls/policies/create");
  assert.equal(await page.getByLabel("Rules").inputValue(), "");
  await page.getByLabel("Name").fill("mistyped");
  await page.getByLabel("Rules").fill('service "web" { policy = "wrte" }');
  await button(page, "Create the policy").click();
  await page.getByText('The rule service "web" has policy = "wrte". Use read, write or deny.').waitFor();
});
