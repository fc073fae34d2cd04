/** Log out ends the login, and a token that is gone is told so. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { browse, enrolled, guarded, management, secured, settled, until, visit } from "./browser.mjs";
import { button, manage } from "./editors.mjs";

const { PYTHON = "", ENROLLED_DATA = "" } = process.env;
const ADMIN = { Policies: [{ Name: "global-management" }] };
const ENDED = "Your token has expired or was deleted.";

const tabToken = (page) => page.evaluate(() => sessionStorage.getItem("consul:token"));
const readSelf = (secret) => fetch(`${enrolled}/v1/acl/token/self`, { headers: { "X-Consul-Token": secret } });

/** Logs in by the link of `pyconsul ui`, and returns the secret of its token. */
async function followLink(page) {
  const words = ["-m", "pyconsul_agent", "ui", `-http-addr=${enrolled}`, `-data-dir=${ENROLLED_DATA}`];
  await page.goto(execFileSync(PYTHON, words, { cwd: "../..", encoding: "utf8", stdio: "pipe" }).trim());
  await button(page, "Log out").waitFor();
  return tabToken(page);
}

async function enter(page, secret, { stay = false } = {}) {
  await page.getByLabel("Secret of your token").fill(secret);
  await page.getByLabel("Stay logged in").setChecked(stay);
  await button(page.getByRole("dialog"), "Log in").click();
}

async function logIn(page, secret, options) {
  await button(page.locator(".who"), "Log in").click();
  await enter(page, secret, options);
  await button(page, "Log out").waitFor();
}

browse("Log out revokes a link's token, and a duplicated tab is logged out too", async (page) => {
  const secret = await followLink(page);
  const [copy] = await Promise.all([page.waitForEvent("popup"), page.evaluate(() => void window.open(location.href))]);
  await button(copy, "Log out").waitFor();
  await button(page, "Log out").click();
  await until(async () => (await readSelf(secret)).status === 403, "revoked");
  await button(copy.locator(".who"), "Log in").waitFor();
  assert.equal(await tabToken(copy), null);
  await copy.close();
});

browse("Log out keeps a pasted token, also one that a link created", async (page) => {
  const secret = await followLink(page);
  await page.evaluate(() => sessionStorage.clear());
  await page.reload();
  await logIn(page, secret);
  await button(page, "Log out").click();
  await settled(page);
  assert.equal((await readSelf(secret)).status, 200);
});

browse("Log out says so if the servers do not revoke the token", async (page) => {
  const secret = await followLink(page);
  const refusal = { status: 403, body: "Permission denied: token wasn't created via login" };
  await page.route("**/v1/acl/logout*", (route) => route.fulfill(refusal), { times: 1 });
  await button(page, "Log out").click();
  await page.getByRole("heading", { name: "The login's token may still be valid" }).waitFor();
  await button(page, "Try again").click();
  await until(async () => (await readSelf(secret)).status === 403, "revoked");
});

browse("admin.token never reaches the browser, and its page points to Rotate", async (page) => {
  const admin = readFileSync(`${ENROLLED_DATA}/admin.token`, "utf8").trim();
  const { AccessorID } = await (await readSelf(admin)).json();
  await followLink(page);
  for (const path of ["tokens", `tokens/${AccessorID}`]) {
    const read = page.waitForResponse(path === "tokens" ? /v1\/acl\/tokens/ : /v1\/acl\/token\/[\da-f]{8}/);
    await visit(page, `acls/${path}`, enrolled);
    const text = await (await read).text();
    assert.ok(text.includes(AccessorID) && !text.includes(admin), path);
  }
  await page.getByText("use Rotate to replace admin.token").waitFor();
  assert.equal(await button(page, "Delete").count(), 0);
  await page.getByLabel("Description").fill("Renamed");
  await button(page, "Save").click();
  await until(async () => (await (await readSelf(admin)).json()).Description === "Renamed", "saved with its secret");
});

browse(
  "other tabs clear at once, and a mistyped secret does not end Stay logged in",
  async (page, context) => {
    await manage("kv/shared-secret", "PUT", "swordfish");
    await visit(page, "kv", secured);
    await logIn(page, management, { stay: true });
    await page.route("**/v1/acl/tokens*", (route) => route.fulfill({ status: 403, body: "Permission denied" }));
    await visit(page, "acls/tokens", secured);
    await button(page, "Log in with a token").click();
    await enter(page, "mistyped");
    await page.getByText("This secret is mistyped").waitFor();
    await enter(page, `“${management}”`);
    await page.getByText("A secret cannot contain the character “.").waitFor();
    await button(page, "Cancel").click();

    const other = await context.newPage();
    await visit(other, "kv/shared-secret/edit", secured);
    const value = other.getByLabel("Value of shared-secret");
    assert.equal(await value.inputValue(), "swordfish");
    await button(page, "Log out").click();
    await value.waitFor({ state: "detached", timeout: 10_000 });
  },
  {},
);

const doomed = await manage("acl/token", "PUT", ADMIN);
guarded(
  "a token that is deleted during an edit is told so on every page, and offered nothing",
  async (page) => {
    await manage("kv/interrupted", "PUT", "before");
    await visit(page, "kv/interrupted/edit", secured);
    await page.getByLabel("Value of interrupted").fill("after");
    await button(page, "Save").click();
    await manage(`acl/token/${doomed.AccessorID}`, "DELETE");
    await button(page, "Store the change").click();
    await page.getByText(ENDED).waitFor();
    for (const path of ["kv/interrupted/edit", "history", "intentions", "acls/policies"]) {
      await visit(page, path, secured);
      await button(page.locator(".page-note", { hasText: ENDED }), "Log in with a token").waitFor();
      assert.doesNotMatch(await page.locator("body").innerText(), /ACL not found|Logged in|has the permission/, path);
      assert.equal(
        await page.locator("main :is(button, .button)", { hasText: /^(Save|Delete$|New )/ }).count(),
        0,
        path,
      );
    }
  },
  doomed.SecretID,
);

guarded("a deleted token, policy or role is not found, and its reader is not told to log in", async (page) => {
  for (const list of ["tokens", "policies", "roles"]) {
    await visit(page, `acls/${list}/${crypto.randomUUID()}`, secured);
    await page.getByRole("heading", { name: "Not found" }).waitFor();
    assert.equal(await button(page, "Log in with a token").count(), 0, list);
  }
});

guarded("a policy lists the roles that use it", async (page) => {
  const { ID } = await manage("acl/policy", "PUT", { Name: "through-role" });
  await manage("acl/role", "PUT", { Name: "its-role", Policies: [{ ID }] });
  await visit(page, `acls/policies/${ID}`, secured);
  await page.getByRole("region", { name: "Roles using it" }).getByRole("link", { name: "its-role" }).waitFor();
});

browse(
  "a login in another tab, by link or by secret, leaves an edit as it is until Log out",
  async (page, context) => {
    const admin = readFileSync(`${ENROLLED_DATA}/admin.token`, "utf8").trim();
    await visit(page, "kv", enrolled);
    await logIn(page, admin, { stay: true });
    await visit(page, "acls/roles/create", enrolled);
    await page.getByLabel("Description").fill("unsaved");
    const other = await context.newPage();
    await followLink(other);
    assert.equal(await other.evaluate(() => localStorage.getItem("consul:token")), admin);
    await other.evaluate(() => localStorage.setItem("consul:token", sessionStorage.getItem("consul:token")));
    await until(async () => (await tabToken(page)) === admin, "the tab has its own copy");
    assert.equal(await page.getByLabel("Description").inputValue(), "unsaved");
    await button(other, "Log out").click();
    await button(page.locator(".who"), "Log in").waitFor();
    assert.equal(await tabToken(page), null);
  },
  {},
);

browse(
  "Log out clears another tab with the same token, even during an edit",
  async (page, context) => {
    await visit(page, "kv", secured);
    await logIn(page, management, { stay: true });
    const other = await context.newPage();
    await visit(other, "acls/roles/create", secured);
    await other.getByLabel("Description").fill("unsaved");
    await button(page, "Log out").click();
    await button(other.locator(".who"), "Log in").waitFor();
    assert.equal(await tabToken(other), null);
  },
  {},
);

browse("a slow link shows progress, and its failure is explained", async (page) => {
  const { promise: isAnnounced, resolve } = Promise.withResolvers();
  const refusal = { status: 403, body: "ACL not found" };
  await page.route("**/v1/internal/ui/login*", (route) => isAnnounced.then(() => route.fulfill(refusal)));
  await page.goto(`${enrolled}/ui/#login=code`);
  await page.getByText("Waiting for the cluster").waitFor();
  resolve();
  await page.getByText("The token that created this link was replaced or deleted.").waitFor();
  assert.equal(await page.getByText("Waiting for the cluster").count(), 0);
});

browse("the policy for DNS says that enrollment needs it", async (page) => {
  await followLink(page);
  await visit(page, "acls/policies", enrolled);
  await page.getByRole("link", { name: "enrollment-dns" }).click();
  await page.getByText("Enrollment needs this policy for DNS.").waitFor();
  await button(page, "Save").waitFor();
  assert.equal(await button(page, "Delete").count(), 0);
});

browse("the page asks before an edit hides every name from DNS, and the overview then shows it", async (page) => {
  const headers = { "X-Consul-Token": await followLink(page) };
  const path = `${enrolled}/v1/acl/policy/name/enrollment-dns`;
  const stored = async () => (await fetch(path, { headers })).json();
  const policy = await stored();
  const edit = async (rules) => {
    await page.getByLabel("Rules").fill(rules);
    await button(page, "Save").click();
  };
  await visit(page, `acls/policies/${policy.ID}`, enrolled);
  await edit(policy.Rules.replaceAll("read", "deny"));
  await page.getByText("Enrollment needs the DNS token, and this write would leave it without").waitFor();

  const hiding = policy.Rules.replaceAll('""', '"*"');
  await edit(hiding);
  await button(page.getByRole("dialog", { name: "Hide every node from DNS?" }), "Cancel").click();
  await page.getByText("Nothing was changed").waitFor();
  assert.equal((await stored()).Rules, policy.Rules);

  await edit(hiding);
  await button(page, "Hide every node").click();
  await until(async () => (await stored()).Rules === hiding, "the edit is stored");
  await visit(page, "overview", enrolled);
  await page.getByText("DNS answers for no node").first().waitFor();

  await visit(page, `acls/policies/${policy.ID}`, enrolled);
  await edit(policy.Rules);
  await until(async () => (await stored()).Rules === policy.Rules, "the correction needs no question");
});

for (const [what, path, reason] of [
  ["service", "services/paged/instances", "connection refused"],
  ["machine", "nodes/paged-host/health-checks", "disk full"],
])
  browse(`an alert's link to a ${what} leads through the login to the reason`, async (page) => {
    const Checks = [
      { Name: "port", ServiceID: "paged", Status: "critical", Output: "connection refused" },
      { Name: "disk", Status: "warning", Output: "disk full" },
    ];
    const registration = { Node: "paged-host", Address: "10.0.0.9", Service: { Service: "paged" }, Checks };
    await manage("catalog/register", "PUT", registration);
    await page.goto(`${secured}/ui/dc1/${path}`);
    await button(page.locator("main .empty"), "Log in with a token").click();
    await enter(page, management);
    await page.getByText(reason).first().waitFor();
    assert.equal(page.url(), `${secured}/ui/dc1/${path}`);
  });

browse("the page of a machine that has left the catalog says what its alert says", async (page) => {
  const texts = { Kind: "node", Name: "gone", Severity: "warning", Summary: "Node gone has left the cluster." };
  const problem = { ...texts, Action: "Start its agent.", Details: [], Services: [], Missing: [], HasChecks: false };
  await page.route("**/v1/status/problems*", (route) => route.fulfill({ json: { Problems: [problem] } }));
  await visit(page, "nodes/gone/health-checks");
  await page.getByRole("region", { name: "What is wrong" }).getByText(texts.Summary).waitFor();
});
