/** Tests the page quickly on a single host. `cluster.test.ts` tests it on a cluster of three hosts. */

import { execFileSync } from "node:child_process";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { chmod, mkdtemp, rm, stat, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { gzipSync } from "node:zlib";
import { afterAll, afterEach, beforeAll, expect, test } from "vitest";
import { makePage } from "../../node/page/make.ts";
import { barriersOf, LACKING, Visitors } from "../../testnet/harness/browser.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { runSojourn } from "../node/cli/run-sojourn.ts";

const FOLDER = join(import.meta.dirname, "../../dist/page");
const SIZE_MAX = 80_000;
const HOSTILE = `<img src=x onerror="document.title='broken'">`;
const REVERSED = "\u202e";

let cluster: Cluster;
let visitors: Visitors;

beforeAll(async () => {
  await makePage();
  if (LACKING !== undefined) return;
  cluster = await Cluster.start({ names: ["alpha"], http: "127.0.0.1:0" });
  visitors = await Visitors.start();
});
afterEach(() => visitors?.closeTabs());
afterAll(async () => {
  await visitors?.stop();
  await cluster?.stop();
});

test("the page is small and loads nothing from other servers", () => {
  const html = readFileSync(join(FOLDER, "index.html"), "utf8");
  const files = [...html.matchAll(/(?:src|href)="\/([^"]+)"/g)].map((match) => match[1]!);
  expect(files).toHaveLength(3);
  expect(readdirSync(FOLDER)).toEqual(expect.arrayContaining(files));
  const texts = files.map((name) => readFileSync(join(FOLDER, name)));
  expect(texts.reduce((sum, text) => sum + gzipSync(text).length, 0)).toBeLessThan(SIZE_MAX);
  // `http://www.w3.org` is allowed, because it is only a part of the name of SVG's elements. Browsers load nothing
  // from there.
  const addresses = texts.flatMap((text) => text.toString().match(/https?:\/\/[\w.]+/g) ?? []);
  expect(addresses.filter((address) => address !== "http://www.w3.org")).toEqual([]);
});

test.skipIf(LACKING !== undefined)(
  `a link signs a user in, and names from other hosts are shown as text${LACKING ? ` (lacks ${LACKING})` : ""}`,
  async () => {
    const tab = await visitors.open(cluster.host("alpha"), { colorScheme: "dark" });
    const { page, complaints } = tab;
    await page.getByText("No VM yet.").waitFor();
    expect(new URL(page.url()).hash).toBe("");
    expect(await barriersOf(tab)).toEqual([]);

    await page.route("**/api/v1/hosts?*", async (route) => {
      const answer = await route.fetch();
      const body = await answer.json();
      body.items[0].hostName = HOSTILE + REVERSED;
      body.items[0].way = { kind: "relayed", says: `relayed by ${HOSTILE}` };
      await route.fulfill({ response: answer, json: body });
    });
    await page.getByRole("link", { name: "Hosts" }).click();
    await page.getByRole("link", { name: `${HOSTILE}?`, exact: true }).waitFor();
    await page.getByRole("cell", { name: `relayed by ${HOSTILE}` }).waitFor();
    expect(await page.locator("img").count()).toBe(0);
    expect(await page.title()).not.toBe("broken");

    // An event may come from another host, and say what a guest's error was.
    const says = `${HOSTILE} \`run\``;
    await page.route("**/api/v1/events?*", async (route) => {
      const answer = await route.fetch();
      const event = { number: 1, at: new Date().toISOString(), kind: "domain", isWrong: true };
      const items = [{ ...event, says, domain: HOSTILE }];
      await route.fulfill({ response: answer, json: { ...(await answer.json()), items } });
    });
    await page.getByRole("link", { name: "History" }).click();
    await page.getByText(says).waitFor();
    expect(await page.locator("code").count()).toBe(0);
    expect(await page.locator("img").count()).toBe(0);
    expect(await page.title()).not.toBe("broken");
    expect(complaints).toEqual([]);
  },
);

test.skipIf(LACKING !== undefined)(
  `the page can be used with the keyboard alone${LACKING ? ` (lacks ${LACKING})` : ""}`,
  async () => {
    const { page, complaints } = await visitors.open(cluster.host("alpha"));
    await page.getByText("No VM yet.").waitFor();
    const { keyboard } = page;
    await keyboard.press("g");
    await keyboard.press("h");
    await page.getByRole("row").getByRole("link", { name: "alpha", exact: true }).waitFor();
    await keyboard.press("j");
    await keyboard.press("Enter");
    await page.getByRole("heading", { name: "alpha", level: 1 }).waitFor();
    await keyboard.press("?");
    await page.getByRole("dialog").getByText("find a VM or a host").waitFor();
    await keyboard.press("Escape");
    await keyboard.press("/");
    await page.getByRole("dialog").waitFor({ state: "hidden" });
    await page.locator("#find:focus").waitFor();
    await keyboard.type("nothing like it");
    expect(await page.locator("#find").inputValue()).toBe("nothing like it");
    expect(complaints).toEqual([]);
  },
);

test.skipIf(LACKING !== undefined)(
  `a browser that sojourn opens is signed in, and no other user can see the code${LACKING ? ` (lacks ${LACKING})` : ""}`,
  async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-open-"));
    const opened = join(folder, "opened");
    // Stand for the program that opens the browser, and for the time that the browser has to read the file.
    await writeFile(
      join(folder, "xdg-open"),
      `#!/bin/sh\necho "$*" > ${opened}.new; mv ${opened}.new ${opened}\n`,
    );
    await writeFile(join(folder, "sleep"), `#!/bin/sh\nread line < ${folder}/read\n`);
    for (const name of ["xdg-open", "sleep"]) await chmod(join(folder, name), 0o755);
    execFileSync("mkfifo", [join(folder, "read")]);
    try {
      const { socketPath } = cluster.host("alpha");
      const env = { HOME: folder, PATH: `${folder}:${process.env.PATH}` };
      const { code, stdout } = await runSojourn(["ui", "--open"], { socketPath, env });
      expect(code).toBe(0);
      const secret = /#code=(\S+)/.exec(stdout)![1]!;
      await expect.poll(() => existsSync(opened)).toBe(true);
      const file = readFileSync(opened, "utf8").trim();
      expect(file).not.toContain(secret);
      expect((await stat(file)).mode & 0o777).toBe(0o600);
      const { page } = await visitors.openLink(`file://${file}`);
      await page.getByText("No VM yet.").waitFor();
      expect(page.url()).not.toContain(secret);
      await writeFile(join(folder, "read"), "done\n");
      await expect.poll(() => existsSync(file)).toBe(false);
    } finally {
      await rm(folder, { recursive: true });
    }
  },
);
