/** An enrolled cluster of a server and a client: the login by `pyconsul ui`, and the page of machines. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync } from "node:fs";
import { accessible, browse, enrolled, PHONE } from "./browser.mjs";

const { PYTHON = "", ENROLLED_DATA = "" } = process.env;

function pyconsul(...words) {
  const all = ["-m", "pyconsul_agent", ...words, `-http-addr=${enrolled}`, `-data-dir=${ENROLLED_DATA}`];
  return execFileSync(PYTHON, all, { cwd: "../..", encoding: "utf8", stdio: "pipe" }).trim();
}

browse("the address of `pyconsul ui` logs in once, and the machines' page adds a machine", async (page) => {
  const address = pyconsul("ui");
  await page.goto(address);
  await page.getByRole("link", { name: "Machines" }).click();
  assert.equal(page.url(), `${enrolled}/ui/dc1/machines`);
  const kept = await page.evaluate(() => sessionStorage.getItem("consul:token"));
  assert.notEqual(kept, readFileSync(`${ENROLLED_DATA}/admin.token`, "utf8").trim());
  await page.getByRole("row", { name: /^founder server alive pyconsul \S+ renews automatically/ }).waitFor();
  await page.getByRole("row", { name: /^joiner client alive pyconsul \S+ renews automatically/ }).waitFor();
  await accessible(page);

  await page.route("**/v1/internal/ui/certificates*", (route) => route.fulfill({ json: { founder: 1 } }));
  await page.reload();
  await page.getByRole("row", { name: /^founder .* expired Remove/ }).waitFor();
  await page.getByRole("row", { name: /^joiner client alive .* unknown Remove/ }).waitFor();

  assert.doesNotMatch(pyconsul("cluster", "token", "-list"), /server/);
  await page.getByRole("button", { name: "Add a server" }).click();
  const [token, words] = (await page.getByRole("dialog").locator("code").innerText()).split(" | ");
  assert.equal(words, `sudo pyconsul install -retry-join ${new URL(enrolled).hostname} -join-token-file /dev/stdin`);
  assert.match(token, /^echo PYC1-server-/);
  assert.match(pyconsul("cluster", "token", "-list"), /server .* 0 of 1/);
  await accessible(page);
  await page.getByRole("button", { name: "Close" }).click();
  await page.setViewportSize(PHONE.viewport);
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));

  await page.evaluate(() => sessionStorage.clear());
  await page.goto(address);
  await page.getByText("This login link was already used or has expired").waitFor();
  await page.getByRole("heading", { name: "The health of services is hidden" }).waitFor();
  await page.goto(`${enrolled}/ui/dc1/machines`);
  await page.getByRole("heading", { name: "You need a token to see this" }).waitFor();
  assert.equal(await page.getByRole("button", { name: /^Add a/ }).count(), 0);
});

browse(
  "the machines' page retires an absent machine, plans a removal, makes an ephemeral token and rotates",
  async (page) => {
    const dialog = page.getByRole("dialog");
    const admin = readFileSync(`${ENROLLED_DATA}/admin.token`, "utf8");
    const files = mkdtempSync(`${ENROLLED_DATA}-files-`);
    for (const name of ["gone", "stolen"]) pyconsul("cluster", "credentials", name, `-out=${files}/${name}`);
    await page.goto(pyconsul("ui"));
    await page.getByRole("link", { name: "Machines" }).click();
    await page.getByRole("row", { name: /^gone consul absent/ }).waitFor();
    assert.equal(await page.getByRole("button", { name: "Retire joiner" }).count(), 0);

    await page.getByRole("button", { name: "Retire gone" }).click();
    await dialog.getByRole("button", { name: "Retire" }).click();
    await page.getByRole("row", { name: /^gone/ }).waitFor({ state: "detached" });
    assert.doesNotMatch(pyconsul("cluster", "machines"), /gone/);

    await page.getByRole("button", { name: "Remove joiner" }).click();
    await dialog.getByText("These need new credentials: stolen.").waitFor();
    await accessible(page);
    await dialog.getByRole("button", { name: "Cancel" }).click();

    await page.getByRole("button", { name: "Add an ephemeral group" }).click();
    await dialog.getByLabel("Retire a machine after").selectOption("10 minutes");
    await dialog.getByRole("button", { name: "Create the token" }).click();
    await dialog.getByText("echo PYC1-client-").waitFor();
    assert.match(pyconsul("cluster", "token", "-list"), /client \(ephemeral, 10m\)/);
    await dialog.getByRole("button", { name: "Close" }).click();

    await page.getByRole("button", { name: "Rotate admin.token" }).click();
    await dialog.getByRole("button", { name: "Rotate" }).click();
    await page.getByText("Replaced admin.token").waitFor();

    await page.getByRole("button", { name: "Remove stolen" }).click();
    await dialog.getByRole("textbox").fill("stolen");
    await dialog.getByRole("button", { name: "Remove" }).click();
    await page.getByText("A rotation is under way").waitFor();
    await page.getByRole("row", { name: /^stolen/ }).waitFor({ state: "detached" });
    assert.notEqual(readFileSync(`${ENROLLED_DATA}/admin.token`, "utf8"), admin);
  },
);

browse("a double click makes one join token, and Back asks before it is lost", async (page) => {
  await page.goto(pyconsul("ui"));
  await page.getByRole("link", { name: "Machines" }).click();
  const posts = [];
  page.on("request", (request) => request.method() === "POST" && /tokens/.test(request.url()) && posts.push(request));
  await page.getByRole("button", { name: "Add a client" }).evaluate((button) => {
    button.click();
    button.click();
  });
  const command = page.getByRole("dialog").getByText("echo PYC1-client-");
  await command.waitFor();
  assert.equal(posts.length, 1);

  const asked = page.waitForEvent("dialog");
  await page.evaluate(() => history.back());
  const question = await asked;
  assert.match(question.message(), /not shown again/);
  await question.dismiss();
  await page.waitForURL(/machines$/);
  assert.ok(await command.isVisible());
});

browse("an enrolled server's overview shows the age of its newest backup", async (page) => {
  const Gauges = [{ Name: "consul.backup.age_seconds", Value: 600 }];
  await page.route("**/v1/agent/metrics*", (route) => route.fulfill({ json: { Gauges } }));
  await page.goto(pyconsul("ui"));
  const section = page.getByRole("region", { name: "Backups and alerts" });
  await section.getByText("10 min old, on this server").waitFor();
  await section.getByText("Not set up").first().waitFor();
});

browse("an overview with failing backups names no newest backup", async (page) => {
  const Gauges = [{ Name: "consul.backup.age_seconds", Value: 60 }];
  const failing = { Kind: "backup-failing", Node: "founder", Severity: "warning", Summary: "No backup.", Action: "" };
  await page.route("**/v1/agent/metrics*", (route) => route.fulfill({ json: { Gauges } }));
  await page.route("**/v1/status/diagnosis*", (route) => route.fulfill({ json: { Servers: [], Findings: [failing] } }));
  await page.goto(pyconsul("ui"));
  await page.getByRole("region", { name: "Backups and alerts" }).getByText("Backups are failing").waitFor();
});

browse("the serving machine is removed elsewhere, and a phone shows a long name on one line", async (page) => {
  await page.route("**/v1/operator/enrollment/machines*", async (route) => {
    const response = await route.fetch();
    const text = (await response.text()).replace('"joiner"', '"autoscaled-worker-17", "RetireAfter": 600');
    await route.fulfill({ response, body: text });
  });
  await page.goto(pyconsul("ui"));
  await page.getByRole("link", { name: "Machines" }).click();
  await page.getByRole("button", { name: "Remove founder" }).click();
  await page.getByText("Remove it in the web interface of another machine.").waitFor();
  await page.getByRole("button", { name: "Close" }).click();
  await page.setViewportSize(PHONE.viewport);
  const name = page.locator("th", { hasText: "autoscaled-worker-17" });
  assert.ok((await name.boundingBox()).width > PHONE.viewport.width * 0.8);
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
});
