import { randomUUID } from "node:crypto";
import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { homedir, tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { hostPaths } from "../../../node/config/host-paths.ts";
import { dataFolder, findSocketPath, tooLongForDomains } from "../../../node/config/socket-path.ts";
import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";

describe("when a command looks for the daemon's socket", () => {
  let dataDir: string;
  beforeAll(async () => {
    dataDir = await mkdtemp(join(tmpdir(), "sojourn-data-"));
  });
  afterAll(() => rm(dataDir, { recursive: true }));

  const configure = (text: string) => writeFile(join(dataDir, "config.json"), text);

  test("the socket on the command line overrides every other setting", () => {
    expect(findSocketPath({ address: "/a", env: { SOJOURN_ADDR: "/b", SOJOURN_DATA: dataDir } })).toBe("/a");
  });

  test("SOJOURN_ADDR overrides the socket path in config.json", async () => {
    await configure('{"api":{"socketPath":"/c"}}');
    expect(findSocketPath({ env: { SOJOURN_ADDR: "/b", SOJOURN_DATA: dataDir } })).toBe("/b");
    expect(findSocketPath({ env: { SOJOURN_DATA: dataDir } })).toBe("/c");
  });

  test.each(["", "{", "null", "{}", '{"api":null}', '{"api":{"socketPath":7}}'])(
    "the daemon's socket is in the data folder if config.json contains %j",
    async (text) => {
      await configure(text);
      expect(findSocketPath({ env: { SOJOURN_DATA: dataDir } })).toBe(join(dataDir, "api.sock"));
    },
  );

  test("`~` in the name of a data folder or a socket is the home folder, although a shell has left it there", async () => {
    expect(findSocketPath({ env: { SOJOURN_DATA: "~/none" } })).toBe(join(homedir(), "none", "api.sock"));
    expect(findSocketPath({ address: "~/a.sock" })).toBe(join(homedir(), "a.sock"));
    // Earlier versions made a folder of that name.
    const before = process.cwd();
    await mkdir(join(dataDir, "~"));
    process.chdir(dataDir);
    try {
      expect(dataFolder("~")).toBe(join(process.cwd(), "~"));
    } finally {
      process.chdir(before);
    }
  });

  test("the daemon's socket is in /var/lib/sojourn or ~/.sojourn if nothing is configured", () => {
    expect(findSocketPath({ env: {} })).toMatch(/^(\/var\/lib\/sojourn|.*\/\.sojourn)\/api\.sock$/);
  });
});

describe("if a data folder's path is too long for the sockets of a domain", () => {
  const folderOf = (sizeBytes: number) => `/${"d".repeat(sizeBytes - 1)}`;
  const domainIn = (dataDir: string) => new DomainFolder({ ...hostPaths(dataDir), id: randomUUID() });

  test("a data folder whose path is too long for a domain's sockets is reported before a domain fails", () => {
    expect(tooLongForDomains(folderOf(51))).toBeUndefined();
    expect(() => domainIn(folderOf(51))).not.toThrow();
    const told = tooLongForDomains(folderOf(52));
    expect(told?.found).toContain("52 bytes");
    expect(told?.costs).toContain("may have at most 51");
    expect(() => domainIn(folderOf(52))).toThrow("too long");
  });
});
