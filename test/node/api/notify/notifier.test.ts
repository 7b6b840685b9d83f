/** The notifier with real hooks and files, and the manual's hooks as they are printed. */

import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { Level } from "level";
import { afterEach, beforeEach, expect, onTestFinished, test, vi } from "vitest";
import { Notifier } from "../../../../node/api/notify/notifier.ts";
import { NotifyHook } from "../../../../node/api/notify/notify-hook.ts";
import { mutedRow } from "../../../../node/api/notify/problems.ts";
import type { StatusProblem } from "../../../../node/contract/api.ts";
import { createLog } from "../../../../node/system/log.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";

const log = createLog({ level: "error", sink: () => undefined });
const SILENT: StatusProblem = { code: "HOST_SILENT", isUrgent: true, host: "beta", says: "beta is silent" };
const LATE: StatusProblem = {
  code: "COPY_LATE",
  isUrgent: false,
  domain: "web",
  host: "alpha",
  says: "web is late",
};

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-notify-"));
});
afterEach(async () => {
  vi.unstubAllEnvs();
  await rm(folder, { recursive: true, force: true });
});

const install = (script: string) => writeFile(join(folder, "notify"), script, { mode: 0o755 });
const recording = () => install(`#!/bin/sh\nprintf '%s\\n' "$SOJOURN_TEXT" >> ${folder}/told\n`);
const hookOf = (timeoutMs = 60_000) => new NotifyHook(log, { folder, timeoutMs, hostName: "alpha" });

function told(): string[] {
  const path = join(folder, "told");
  return existsSync(path) ? readFileSync(path, "utf8").trimEnd().split("\n") : [];
}

function host(timeoutMs?: number) {
  const state = {
    wants: [] as StatusProblem[],
    unheard: [] as string[],
    muted: [] as string[],
    reads: 0,
    nowMs: 1e12,
  };
  const start = () =>
    new Notifier(
      {
        self: "a",
        hook: hookOf(timeoutMs),
        log,
        nowMs: () => state.nowMs,
        wants: async () => {
          state.reads += 1;
          return state.wants;
        },
        unheardHosts: async () => new Set(state.unheard),
        others: () => ["old", "muting"],
        ask: async (other) => {
          if (other === "old") throw new Error("this version has no such method");
          return [mutedRow(state.muted)];
        },
      },
      join(folder, "notices.json"),
    );
  const self = Object.assign(state, {
    notifier: start(),
    restart: () => {
      self.notifier = start();
    },
    async see(wants: StatusProblem[], seconds: number) {
      state.wants = wants;
      await self.notifier.look();
      state.nowMs += seconds * 1000;
      await self.notifier.look();
    },
  });
  return self;
}

test("a host without the hook reads no status and writes no file", async () => {
  const alpha = host();
  await alpha.see([SILENT], 100);
  expect(alpha.reads).toBe(0);
  expect(existsSync(join(folder, "notices.json"))).toBe(false);
  expect(await alpha.notifier.test()).toMatchObject({ failure: "it does not exist" });
});

test("a silent host is one message, also through a restart, and its return one more", async () => {
  await recording();
  const alpha = host();
  await alpha.see([SILENT, LATE], 600);
  alpha.restart();
  // A daemon that has just started does not call a host silent yet.
  alpha.unheard = ["beta"];
  await alpha.see([], 59);
  await alpha.see([{ ...SILENT, says: "beta is silent for 11 min" }, LATE], 600);
  expect(told()).toEqual(["Urgent: beta is silent"]);
  alpha.unheard = [];
  await alpha.see([LATE], 20);
  await alpha.see([], 600);
  expect(told()).toEqual(["Urgent: beta is silent", "Ended: beta is silent for 11 min"]);
});

test("a VM's entry stays the same when the VM moves, and is told again when it grows", async () => {
  await recording();
  const alpha = host();
  await alpha.see([LATE], 60);
  await alpha.see([{ ...LATE, host: "beta" }], 100);
  await alpha.see([LATE, { ...LATE, says: "So is its second replica" }], 60);
  await alpha.see([{ ...LATE, isUrgent: true }], 8);
  expect(told()).toEqual([
    "Notice: web is late",
    "Notice: web is late. So is its second replica",
    "Urgent: web is late",
  ]);
});

test("a reminder that is muted on another host is not told", async () => {
  await recording();
  const alpha = host();
  const alone = (...domains: string[]): StatusProblem[] => [
    { code: "COPY_MISSING", isUrgent: false, domains, says: domains.join() },
  ];
  alpha.muted = ["db"];
  await alpha.see(alone("db"), 100);
  await alpha.see([], 100);
  await alpha.see(alone("db", "web"), 100);
  expect(told()).toEqual(["Notice: db,web"]);
});

test("a hook gets none of the database's files", async () => {
  const database = new Level(join(folder, "database"));
  await database.open();
  onTestFinished(() => database.close());
  await install(`#!/bin/sh\nls -l /proc/$$/fd > ${folder}/told\n`);
  expect(await host().notifier.test()).not.toHaveProperty("failure");
  expect(told().filter((line) => line.includes("/database/"))).toEqual([]);
});

test("a hook that may not be executed is told by its remedy", async () => {
  await writeFile(join(folder, "notify"), "#!/bin/sh\n");
  expect((await host().notifier.test()).failure).toContain("chmod +x");
});

test("a hook that hangs is killed, reported and repeated", async () => {
  await install("#!/bin/sh\nsleep 600\n");
  const alpha = host(200);
  await alpha.see([SILENT], 8);
  expect(alpha.notifier.warnings()).toMatchObject([{ found: expect.stringContaining("did not end within") }]);
  await recording();
  const again = host();
  again.nowMs = alpha.nowMs;
  await again.see([], 15);
  expect(told()).toEqual(["Urgent: beta is silent", "Ended: beta is silent"]);
});

test("a hook that hangs does not hold up the daemon's end", async () => {
  await install(`#!/bin/sh\necho begun > ${folder}/told\nsleep 600\n`);
  const { notifier } = host();
  const testing = notifier.test();
  await expect.poll(told).toEqual(["begun"]);
  await notifier.stop();
  expect(await testing).toMatchObject({ failure: expect.stringContaining("SIGKILL") });
});

function printedHook(heading: string): string {
  const page = readFileSync(join(import.meta.dirname, "../../../../docs/guides/notifications.md"), "utf8");
  return /```sh\n(.*?)```/s.exec(page.slice(page.indexOf(`## ${heading}\n`)))![1]!;
}

function oddEntry(): StatusProblem {
  const says = `"größe" $(touch ${folder}/run) \`touch ${folder}/run\` %s \\n\nEND\nBcc: x@example.org\n.\n`;
  return { ...SILENT, says, remedy: says };
}

test("the manual's mail has one subject, and texts stay text", async () => {
  await install(printedHook("Mail"));
  await mkdir(join(folder, "bin"));
  await writeFile(join(folder, "bin/sendmail"), `#!/bin/sh\n{ echo "$@"; cat; } > ${folder}/told\n`, {
    mode: 0o755,
  });
  vi.stubEnv("PATH", `${folder}/bin:${process.env.PATH}`);
  const entry = oddEntry();
  expect(await hookOf().run({ event: "appeared", entry })).toBeUndefined();
  const line = entry.says.replaceAll("\n", "?");
  expect(told()).toEqual([
    "-i root@localhost",
    `Subject: [Sojourn] Urgent: ${line}`,
    "Content-Type: text/plain; charset=utf-8",
    "",
    `Urgent: ${line}`,
    line,
  ]);
  expect(existsSync(join(folder, "run"))).toBe(false);
  await hookOf().run({ event: "ended", entry: { ...entry, says: "ü".repeat(2000) } });
  expect(Buffer.byteLength(told()[1]!)).toBeLessThan(998);
});

test.runIf(isInstalled("curl"))(
  "the manual's webhook posts the entry as JSON, and fails if the server does",
  async () => {
    const posts: object[] = [];
    const server = createServer(async (request, response) => {
      posts.push({ type: request.headers["content-type"], body: JSON.parse(await text(request)) });
      response.writeHead(posts.length === 1 ? 200 : 503).end();
    }).listen(0, "127.0.0.1");
    onTestFinished(() => void server.close());
    await once(server, "listening");
    const { port } = server.address() as { port: number };
    await install(printedHook("A webhook"));
    await writeFile(join(folder, ".webhook"), `url = "http://127.0.0.1:${port}/hooks/SECRET"\n`);
    const entry = oddEntry();
    expect(await hookOf().run({ event: "appeared", entry })).toBeUndefined();
    const body = {
      event: "appeared",
      entry,
      hostName: "alpha",
      text: expect.stringMatching(/^Urgent: "größe"/),
    };
    expect(posts).toMatchObject([{ type: "application/json", body }]);
    expect(existsSync(join(folder, "run"))).toBe(false);
    expect(await hookOf().run({ event: "test" })).toContain("503");
  },
);
