/** Tokens and what they grant, at an agent with ACLs and default deny. */

import assert from "node:assert/strict";
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { MARKUP, accessible, ask, guarded, management, open as openAt, secured, visit } from "./browser.mjs";

const open = (page, path) => openAt(page, path, secured);
const manage = (path, method, body) => ask(`/v1/${path}`, method, body, secured);
const statusFor = async (secret, path) =>
  (await fetch(`${secured}/v1/${path}`, { headers: { "X-Consul-Token": secret } })).status;

/** The identity provider behind the auth methods. */
const keys = generateKeyPairSync("rsa", { modulusLength: 2048 });
const provider = createServer((_, answer) => {
  answer.setHeader("Content-Type", "application/json");
  answer.end(JSON.stringify({ keys: [keys.publicKey.export({ format: "jwk" })] }));
});
await once(provider.listen(0, "127.0.0.1"), "listening");
provider.unref();
const JWKS = `http://127.0.0.1:${provider.address().port}/keys`;

function jwt(claims) {
  const parts = [{ alg: "RS256" }, { ...claims, iat: Math.floor(Date.now() / 1000) }];
  const signed = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${signed}.${sign("sha256", Buffer.from(signed), keys.privateKey).toString("base64url")}`;
}

await manage("kv/motd", "PUT", "Hello");
await manage("kv/x", "PUT", "1");
await manage("connect/intentions/exact?source=web&destination=db", "PUT", { Action: "allow" });
await manage("acl/policy", "PUT", { Name: "motd", Rules: 'key "motd" { policy = "read" }' });
await manage("acl/role", "PUT", { Name: "readers", Policies: [{ Name: "motd" }] });
const reader = await manage("acl/token", "PUT", { Description: "reader", Roles: [{ Name: "readers" }] });
const doomed = await manage("acl/token", "PUT", { Description: "doomed", Roles: [{ Name: "readers" }] });

guarded("the pages of access are accessible", async (page) => {
  for (const path of [
    "tokens",
    "policies",
    "roles",
    "auth-methods",
    "tokens/create",
    "policies/create",
    "roles/create",
  ]) {
    await visit(page, `acls/${path}`, secured);
    await accessible(page);
  }
});

guarded(
  "without a token the overview promises nothing, and still names the leader",
  async (page) => {
    await open(page, "overview");
    await page.getByRole("heading", { name: "The health of services is hidden" }).waitFor();
    await page.getByRole("button", { name: "Log in with a token" }).waitFor();
    await page.getByRole("region", { name: "Servers" }).getByText("leader", { exact: true }).waitFor();
    await page.getByText("The leader's metrics need operator:read.").waitFor();
    await page.getByText("is not known: it needs agent:read").waitFor();
    assert.doesNotMatch(await page.locator("main").innerText(), /passes|healthy/);
    await accessible(page);
  },
  "",
);

await manage("acl/policy", "PUT", {
  Name: "web",
  Rules: 'service "web" { policy = "read" } node_prefix "" { policy = "read" }',
});
for (const [Service, Status] of [
  ["web", "passing"],
  ["db", "critical"],
])
  await manage("catalog/register", "PUT", {
    Node: "n",
    Address: "10.0.0.1",
    Service: { Service },
    Check: { Name: Service, ServiceID: Service, Status },
  });

guarded(
  "a token that sees only healthy services is told that others are hidden",
  async (page) => {
    await open(page, "overview");
    await page.getByRole("heading", { name: "No failures visible to you" }).waitFor();
    for (const path of ["overview", "services", "nodes", "nodes/n", "services/web/instances"]) {
      await visit(page, path, secured);
      await page.getByText("Hidden items are not counted.").waitFor();
    }
    await page.keyboard.press("Control+k");
    await page.keyboard.type("8300");
    await page.getByText("Nothing matches “8300”. Access control may hide results.").waitFor();
    await page.keyboard.press("Escape");
    await visit(page, "nodes/unseen/health-checks", secured);
    await page.getByText("It may also be hidden by access control.").waitFor();
    await visit(page, "services/unseen/timeline", secured);
    await page.getByRole("heading", { name: "Nothing is visible to your token" }).waitFor();
  },
  (await manage("acl/token", "PUT", { Policies: [{ Name: "web" }] })).SecretID,
);

guarded(
  "an empty list may be a matter of rights",
  async (page) => {
    for (const path of ["intentions", "services", "nodes", "kv"]) {
      await visit(page, path, secured);
      await page.getByText("Nothing to see without a token").waitFor();
    }
  },
  "",
);

guarded(
  "no permission, a wrong token, a right one, out again",
  async (page) => {
    await open(page, "acls/tokens");
    await page.getByText("You need a token to see this").waitFor();
    await page.getByRole("button", { name: "Log in with a token" }).click();
    await page.getByLabel("Secret of your token").fill("wrong");
    await page.locator("dialog").getByRole("button", { name: "Log in" }).click();
    await page.getByText("This secret is mistyped, or its token has expired or was deleted.").waitFor();
    await page.getByLabel("Secret of your token").fill(management);
    await page.locator("dialog").getByRole("button", { name: "Log in" }).click();
    await page.locator(".rows .row").first().waitFor();
    await page.getByRole("button", { name: "Log out" }).click();
    await page.getByText("You need a token to see this").waitFor();
  },
  "",
);

guarded("create a policy, a role with it, and a token with that", async (page) => {
  await open(page, "acls/policies/create");
  await page.getByLabel("Name").fill("trial");
  await page.getByLabel("Rules").fill('key "x" {');
  await page.getByRole("button", { name: "Create the policy" }).click();
  await page.getByText("Failed to parse ACL rules").waitFor();
  await page.getByLabel("Rules").fill('key "x" { policy = "read" }');
  await page.getByRole("button", { name: "Create the policy" }).click();
  await page.getByRole("heading", { name: "trial", exact: true }).waitFor();
  await open(page, "acls/roles/create");
  await page.getByLabel("Name").fill("trial-role");
  await page.getByLabel("trial", { exact: true }).check();
  await page.getByRole("button", { name: "Create the role" }).click();
  await page.getByRole("heading", { name: "trial-role" }).waitFor();
  await open(page, "acls/tokens/create");
  await page.getByLabel("Description").fill("trial token");
  await page.getByLabel("trial-role").check();
  await page.getByRole("button", { name: "Create the token" }).click();
  await page.getByText("Grants role trial-role.").waitFor();
  const { SecretID } = await manage(`acl/token/${page.url().split("/").at(-1)}`);
  assert.deepEqual([await statusFor(SecretID, "kv/x"), await statusFor(SecretID, "kv/motd")], [200, 403]);
  await page.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Delete the token" }).click();
  await page.waitForURL("**/acls/tokens");
  assert.equal(await statusFor(SecretID, "kv/x"), 403);
});

guarded("a misspelt kind of rule is named until it is mended", async (page) => {
  await open(page, "acls/policies/create");
  await page.getByLabel("Name").fill("misspelt");
  await page.getByLabel("Rules").fill('key_prefx "x" { policy = "deny" }');
  await page.getByRole("button", { name: "Create the policy" }).click();
  const warning = page.getByText('unknown kind of rule "key_prefx"');
  await warning.waitFor();
  await page.getByLabel("Rules").fill('key_prefix "x" { policy = "deny" }');
  await page.getByRole("button", { name: "Save" }).click();
  await warning.waitFor({ state: "detached" });
});

guarded("saving keeps what the form does not show", async (page) => {
  const TemplatedPolicies = [{ TemplateName: "builtin/dns" }];
  for (const [kind, list, body] of [
    ["token", "tokens", { TemplatedPolicies, Local: true, ExpirationTTL: "1h" }],
    ["role", "roles", { TemplatedPolicies, Name: "kept" }],
    ["policy", "policies", { Name: "kept", Datacenters: ["dc1"], Rules: 'operator = "read"' }],
  ]) {
    const made = await manage(`acl/${kind}`, "PUT", body);
    await open(page, `acls/${list}/${made.AccessorID ?? made.ID}`);
    await page.getByLabel("Description").fill("changed");
    const answer = page.waitForResponse((response) => response.request().method() === "PUT");
    await page.getByRole("button", { name: "Save" }).click();
    const saved = await (await answer).json();
    assert.deepEqual(saved, { ...made, Description: "changed", Hash: saved.Hash, ModifyIndex: saved.ModifyIndex });
  }
  await open(page, "acls/tokens");
  await page.getByText("builtin/dns").waitFor();
});

guarded(
  "a token sees its own keys only",
  async (page) => {
    await open(page, "kv");
    await page.locator(".rows .row", { hasText: "motd" }).waitFor();
    assert.equal(await page.locator(".rows .row").count(), 1);
  },
  reader.SecretID,
);

guarded("markup in tokens, policies, roles and auth methods stays text", async (page) => {
  const named = { Name: "markup", Description: MARKUP };
  const token = await manage("acl/token", "PUT", { Description: MARKUP });
  const policy = await manage("acl/policy", "PUT", { ...named, Rules: `# ${MARKUP}` });
  const role = await manage("acl/role", "PUT", named);
  await manage("acl/auth-method", "PUT", {
    ...named,
    Type: "jwt",
    Config: { JWKSURL: JWKS, ClaimMappings: { sub: "user" } },
  });
  const Selector = `value.user == \`${MARKUP}\``;
  await manage("acl/binding-rule", "PUT", { AuthMethod: "markup", BindType: "role", BindName: "markup", Selector });
  const made = { tokens: token.AccessorID, policies: policy.ID, roles: role.ID, "auth-methods": "markup" };
  for (const path of Object.entries(made).flatMap(([list, id]) => [list, `${list}/${id}`])) {
    await visit(page, `acls/${path}`, secured);
    await page.getByText("x-evil").first().waitFor();
    assert.equal(await page.locator("x-evil, img").count(), 0, `${path} has an element from data`);
  }
});

guarded(
  "a token that is deleted in the middle is named as the reason",
  async (page) => {
    await open(page, "kv/motd/edit");
    await page.locator("textarea").waitFor();
    await manage(`acl/token/${doomed.AccessorID}`, "DELETE");
    await open(page, "kv/motd/edit");
    await page.getByText("Your token has expired or was deleted").first().waitFor();
  },
  doomed.SecretID,
);

guarded("identities on a token", async (page) => {
  await open(page, "acls/tokens/create");
  await page.getByLabel("Description").fill("trial token");
  await page.getByRole("button", { name: "Add a service identity" }).click();
  await page.getByLabel("Service of service identity 1").fill("checkout");
  await page.getByRole("button", { name: "Add a node identity" }).click();
  await page.getByLabel("Node of node identity 1").fill("app-01");
  await page.getByLabel("Datacenter of node identity 1").fill("dc1");
  await accessible(page);
  await page.getByRole("button", { name: "Create the token" }).click();
  await page.getByText("Grants as service checkout, as node app-01.").waitFor();
  await page.getByRole("button", { name: "Remove node identity 1" }).click();
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByText("Grants as service checkout.").waitFor();
});

guarded("an auth method and its binding rules", async (page) => {
  await open(page, "acls/auth-methods");
  await page.getByRole("link", { name: "New auth method" }).click();
  await page.getByLabel("Name").fill("staff");
  await page.getByLabel("JWKS URL").fill(JWKS);
  await page.getByLabel("Claims", { exact: true }).fill("department=team");
  await page.getByLabel("List claims").fill("groups");
  await page.getByRole("button", { name: "Create the auth method" }).click();
  await page.getByRole("heading", { name: "staff" }).waitFor();
  await page.getByRole("button", { name: "New binding rule" }).click();
  await page.getByLabel("Grants").selectOption("role");
  await page.getByLabel("Name", { exact: true }).fill("${value.team}");
  await page.getByLabel("Selector").fill("dev in list.groups");
  await accessible(page);
  await page.getByRole("button", { name: "Create the rule" }).click();
  await page.getByText("if dev in list.groups").waitFor();
  const BearerToken = jwt({ department: "readers", groups: ["dev"] });
  const { SecretID } = await manage("acl/login", "POST", { AuthMethod: "staff", BearerToken });
  assert.equal(await statusFor(SecretID, "kv/motd"), 200);
  await page.getByRole("button", { name: "role ${value.team}" }).click();
  await page.getByRole("button", { name: "Delete the rule" }).click();
  await page.getByRole("heading", { name: "Delete the binding rule for the role ${value.team}?" }).waitFor();
  assert.equal((await manage("acl/binding-rules?authmethod=staff")).length, 1);
  await page.getByRole("button", { name: "Delete it" }).click();
  await page.getByText("if dev in list.groups").waitFor({ state: "detached" });
  await page.getByRole("button", { name: "Delete" }).click();
  await page.locator("dialog input").fill("staff");
  await page.locator("dialog").getByRole("button", { name: "Delete the auth method" }).click();
  await page.waitForURL("**/acls/auth-methods");
});

const READS = ["key", "node", "service", "session", "query"].map((kind) => `${kind}_prefix "" { policy = "read" }`);
const WRITING = /^(New |Save|Delete\b|Take out|Deregister|Remove|End|Compare and|Create|Add |Forget|Undo|Store|Tidy)/;
await manage("acl/policy", "PUT", { Name: "reads", Rules: `${READS.join(" ")} acl = "read"` });
await manage("acl/policy", "PUT", { Name: "mine", Rules: 'key_prefix "trial/mine/" { policy = "write" }' });
for (const key of ["mine/a", "theirs/a"]) for (const value of "12") await manage(`kv/trial/${key}`, "PUT", value);
await manage("config", "PUT", { Kind: "service-resolver", Name: "web", ConnectTimeout: "1s" });
await manage("session/create", "PUT", { Name: "holder", Node: "n", NodeChecks: [], Checks: [] });
const query = await manage("query", "POST", { Name: "q", Service: { Service: "web" } });

/** What the page offers that would write. */
async function offers(page, path) {
  await visit(page, path, secured);
  const all = await page.locator("main :is(button, .button):visible").allTextContents();
  return all.filter((text) => WRITING.test(text));
}

const WITH_BUTTONS = [
  ...["kv", "kv/trial/theirs/", "kv/trial/theirs/a/edit", "services/db/instances", "nodes/n", "intentions", "config"],
  ...[
    "config/service-resolver/web",
    "history",
    "queries",
    `queries/${query.ID}`,
    "acls/tokens",
    `acls/tokens/${reader.AccessorID}`,
  ],
];

guarded("a token that may write is offered buttons on every page that has them", async (page) => {
  for (const path of WITH_BUTTONS) assert.notDeepEqual(await offers(page, path), [], path);
});

guarded(
  "a token that only reads is offered no button that writes",
  async (page) => {
    for (const path of WITH_BUTTONS) assert.deepEqual(await offers(page, path), [], path);
    await visit(page, "intentions/web:db", secured);
    await page.getByRole("heading", { name: "The intention" }).waitFor();
    assert.deepEqual(await page.locator("dialog button").allTextContents(), ["Close"]);
  },
  (await manage("acl/token", "PUT", { Policies: [{ Name: "reads" }] })).SecretID,
);

guarded(
  "buttons follow a token's rights from key to key",
  async (page) => {
    assert.deepEqual(await offers(page, "kv/trial/theirs/a/edit"), ["New key"]);
    assert.equal(await page.locator("textarea").isEditable(), false);
    assert.ok((await offers(page, "kv/trial/mine/a/edit")).includes("Delete"));
    assert.ok(!(await offers(page, "kv/trial/")).includes("Delete the folder"));
    assert.ok((await offers(page, "kv/trial/mine/")).includes("Delete the folder"));
  },
  (await manage("acl/token", "PUT", { Policies: [{ Name: "reads" }, { Name: "mine" }] })).SecretID,
);

guarded("tokens are listed by description", async (page) => {
  const names = ["sorted 10", "Sorted 2", "sorted 1", "sorted b", "sorted a"];
  for (const Description of names) await manage("acl/token", "PUT", { Description });
  await open(page, "acls/tokens");
  await page.getByLabel("Search tokens").fill("sorted");
  await page.locator(".row .main", { hasText: "Anonymous" }).waitFor({ state: "detached" });
  await page.getByRole("link", { name: "sorted b" }).waitFor();
  assert.deepEqual(
    await page.locator(".row .main").allTextContents(),
    [2, 1, 0, 4, 3].map((at) => names[at]),
  );
});

guarded("a save names the policy that was just deleted", async (page) => {
  const policy = await manage("acl/policy", "PUT", { Name: "short-lived" });
  await open(page, "acls/tokens/create");
  await page.getByLabel("short-lived").check();
  await manage(`acl/policy/${policy.ID}`, "DELETE");
  await page.getByRole("button", { name: "Create the token" }).click();
  await page.getByText("The policy short-lived was deleted.").waitFor();
  await page.getByLabel("short-lived").click();
  await page.getByRole("button", { name: "Create the token" }).click();
  await page.getByRole("heading", { name: "Token without a description" }).waitFor();
});
