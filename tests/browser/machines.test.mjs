/** An enrolled cluster of a server and a client: the login by `pyconsul ui`, and the page of machines. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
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
  await page.getByRole("row", { name: /^founder server alive pyconsul \S+ ends in [67] d/ }).waitFor();
  await page.getByRole("row", { name: /^joiner client alive pyconsul \S+ ends in [67] d/ }).waitFor();
  await accessible(page);

  await page.route("**/v1/internal/ui/certificates*", (route) => route.fulfill({ json: { founder: 1 } }));
  await page.reload();
  await page.getByRole("row", { name: /^founder .* expired$/ }).waitFor();
  await page.getByRole("row", { name: /^joiner client alive .* unknown$/ }).waitFor();

  assert.doesNotMatch(pyconsul("cluster", "token", "-list"), /server/);
  await page.getByRole("button", { name: "Add a server" }).click();
  const [words, token] = (await page.getByRole("dialog").locator("code").innerText()).split(" -join-token ");
  assert.equal(words, `sudo pyconsul install -retry-join ${new URL(enrolled).hostname}`);
  assert.match(token, /^PYC1-server-/);
  assert.match(pyconsul("cluster", "token", "-list"), /server .* 0 of 1/);
  await accessible(page);
  await page.getByRole("button", { name: "Close" }).click();
  await page.setViewportSize(PHONE.viewport);
  assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));

  await page.evaluate(() => sessionStorage.clear());
  await page.goto(address);
  await page.getByText("This login address is used up or has expired").waitFor();
  await page.getByRole("heading", { name: "The health of services is hidden" }).waitFor();
  await page.goto(`${enrolled}/ui/dc1/machines`);
  await page.getByRole("heading", { name: "Your token may not see this" }).waitFor();
  assert.equal(await page.getByRole("button", { name: /^Add a/ }).count(), 0);
});
