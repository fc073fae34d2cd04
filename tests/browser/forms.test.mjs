/** Intentions and forms lose nothing, show no outdated answer, and explain their errors. */

import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import { guarded, save, secured, settled, until, visit as visitAt } from "./browser.mjs";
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

guarded("a subset that is named with a number gets the filter that is typed next", async (page) => {
  await manage("config", "PUT", { Kind: "service-resolver", Name: "numbered", Subsets: { blue: {}, green: {} } });
  await visit(page, "config/service-resolver/numbered");
  await button(page, "Add a subset").click();
  await page.getByLabel("Name of subset 3").fill("2");
  await page.keyboard.press("Tab");
  await page.getByLabel("Filter of 2").waitFor();
  await page.keyboard.type("Service.Meta.v == 2");
  await button(page, "Save").click();
  const read = async () => (await manage("config/service-resolver/numbered")).Subsets;
  await until(async () => "2" in (await read()), "stored");
  assert.deepEqual(await read(), { 2: { Filter: "Service.Meta.v == 2" }, blue: {}, green: {} });
});

guarded("tags keep their spaces, and datacenters are still separated by them", async (page) => {
  const { ID } = await manage("query", "POST", { Name: "spaced", Service: { Service: "web", Tags: ["blue one"] } });
  await visit(page, `queries/${ID}`);
  await page.getByLabel("Tags").fill('blue one, p, "a,b"');
  await page.getByLabel("Failover to these datacenters").fill("dc2 dc3");
  await page.keyboard.press("Enter");
  await page.getByText("Stored", { exact: true }).waitFor();
  const [{ Service }] = await manage(`query/${ID}`);
  assert.deepEqual(
    [Service.Tags, Service.Failover.Datacenters],
    [
      ["blue one", "p", "a,b"],
      ["dc2", "dc3"],
    ],
  );
});

guarded("the last digit of a weight can be corrected", async (page) => {
  await visit(page, "config/create");
  await page.getByLabel("Kind").selectOption("service-splitter");
  await button(page, "Add a split").click();
  const weight = page.getByLabel("Weight (%) of split 1");
  for (const key of [..."0.05", "Backspace", "1"]) {
    await weight.press(key);
    await settled(page);
  }
  assert.equal(await weight.inputValue(), "0.01");
});

guarded("a new auth method drops what was typed for another type", async (page) => {
  await visit(page, "acls/auth-methods/create");
  await page.getByLabel("JWKS URL").fill("https://login.example.com/keys");
  await page.getByLabel("Type").selectOption("kubernetes");
  await button(page, "JSON").click();
  assert.doesNotMatch(await page.locator("main textarea").inputValue(), /JWKSURL/);
});

guarded("a binding rule whose response was lost is created once", async (page) => {
  const key = generateKeyPairSync("ec", { namedCurve: "P-256" }).publicKey.export({ type: "spki", format: "pem" });
  await manage("acl/auth-method", "PUT", { Name: "once", Type: "jwt", Config: { JWTValidationPubKeys: [key] } });
  await visit(page, "acls/auth-methods/once");
  await button(page, "New binding rule").click();
  await page.getByLabel("Name", { exact: true }).fill("web");
  await page.route(/v1\/acl\/binding-rule\?/, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await button(page, "Create the rule").click();
  await page.getByText("not responding").waitFor();
  await button(page, "Create the rule").click();
  await page.getByText("This binding rule already exists.").waitFor();
  assert.equal((await manage("acl/binding-rules?authmethod=once")).length, 1);
});

guarded("one's own write is no conflict, although its response was lost", async (page) => {
  await manage("kv/unanswered", "PUT", "before");
  await visit(page, "kv/unanswered/edit");
  await page.getByLabel("Value of unanswered").fill("mine");
  await page.route(/v1\/kv\/unanswered\?cas/, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await save(page);
  await page.locator("button:disabled", { hasText: "Save" }).waitFor();
  assert.equal(await page.getByRole("alert").count(), 0);
});

guarded("a new entry in lowercase JSON leads to its page", async (page) => {
  await visit(page, "config/create");
  await editJson(page, () => ({ kind: "service-defaults", name: "lowered" }));
  await button(page, "Store it").click();
  await page.waitForURL("**/config/service-defaults/lowered");
});

guarded(
  "the intention test leaves HTTP rules open, and an address opens only an intention that exists",
  async (page) => {
    await manage("config", "PUT", { Kind: "service-defaults", Name: "ruled", Protocol: "http" });
    const Sources = [{ Name: "caller", Permissions: [{ Action: "allow", HTTP: { PathPrefix: "/" } }] }];
    await manage("config", "PUT", { Kind: "service-intentions", Name: "ruled", Sources });
    await manage(intention("a:b", "c:d"), "PUT", { Action: "deny" });
    await visit(page, "intentions/nobody:ruled");
    await page.getByText("The intention nobody:ruled does not exist").waitFor();
    await page.getByLabel("Source", { exact: true }).fill("caller");
    await page.getByLabel("Destination", { exact: true }).fill("ruled");
    await button(page, "Ask").click();
    await page.getByText("It depends on the request").waitFor();
    await visit(page, "intentions/a:b:c:d");
    assert.equal(await page.getByLabel("From").inputValue(), "a:b");
    await button(page, "Cancel").click();
  },
);

guarded("a token's templated policy can be removed, and one's own token offers no Delete", async (page) => {
  const TemplatedPolicies = [{ TemplateName: "builtin/service", TemplateVariables: { Name: "web" } }];
  const { AccessorID } = await manage("acl/token", "PUT", { TemplatedPolicies });
  await visit(page, `acls/tokens/${AccessorID}`);
  assert.equal(await page.getByLabel("Variable of templated policy 1").inputValue(), "web");
  assert.equal(await button(page, "Delete").count(), 1);
  await button(page, "Remove templated policy 1").click();
  await button(page, "Save").click();
  await page.getByText("Grants nothing beyond the default.").waitFor();
  await page.route("**/v1/acl/roles*", (route) => route.fulfill({ status: 500, body: "disk error" }));
  await visit(page, `acls/tokens/${(await manage("acl/token/self")).AccessorID}`);
  await page.getByText("The list is not known. disk error").waitFor();
  assert.deepEqual([await button(page, "Save").count(), await button(page, "Delete").count()], [1, 0]);
});

guarded("a built-in policy with a slash in its name can be described", async (page) => {
  await visit(page, `acls/policies/${(await manage("acl/policy/name/builtin/global-read-only")).ID}`);
  await page.getByLabel("Description").fill("For auditors");
  await button(page, "Save").click();
  await page.getByText("Stored", { exact: true }).waitFor();
});

const versionRules = { Name: "versions", Rules: 'key_prefix "trial/" { policy = "write" }' };
await manage("acl/policy", "PUT", versionRules);
const versionReader = await manage("acl/token", "PUT", { Policies: [{ Name: "versions" }] });
guarded(
  "a key's versions return with the right to read it",
  async (page) => {
    for (const value of ["one", "two"]) await manage("kv/trial/regained", "PUT", value);
    await visit(page, "kv/trial/regained/edit");
    const grant = (Policies) => manage(`acl/token/${versionReader.AccessorID}`, "PUT", { Policies });
    await grant([]);
    await manage("kv/trial/regained", "PUT", "three");
    await page.getByText("Your token may not see this").waitFor();
    await grant(versionReader.Policies);
    await page.getByRole("button", { name: "Compare and roll back" }).nth(1).waitFor({ timeout: 30_000 });
  },
  versionReader.SecretID,
);

guarded("a form shows a route's match, and names the settings that it omits", async (page) => {
  await manage("config", "PUT", { Kind: "service-defaults", Name: "exact", Protocol: "http" });
  const Routes = [{ Match: { HTTP: { PathExact: "/health", Header: [{ Name: "x-beta", Present: true }] } } }];
  await manage("config", "PUT", { Kind: "service-router", Name: "exact", Routes, Meta: { team: "a" } });
  await visit(page, "config/service-router/exact");
  assert.equal(await page.getByLabel("Exact path of route 1").inputValue(), "/health");
  assert.deepEqual(await page.locator(".omitted").allTextContents(), [
    "Also set, and not shown in this form: Match.HTTP.Header.",
    "Also set, and not shown in this form: Meta.",
  ]);
  await visit(page, "config/service-defaults/exact");
  assert.equal(await page.locator(".omitted").count(), 0);
});

guarded("a query's description names its failover targets", async (page) => {
  const Failover = { Targets: [{ Peer: "shop" }, { Datacenter: "dc9" }] };
  await manage("query", "POST", { Name: "targeted", Service: { Service: "web", Failover } });
  await visit(page, "queries");
  await page.getByText("web, else from the peer shop, dc9").waitFor();
});
