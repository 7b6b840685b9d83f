/** Tests `config.json` as people type it: what is surely meant is taken, and each other slip is named. */

import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { homedir, tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { NodeConfig } from "../../../node/config/config.ts";
import { NodeConfigSchema } from "../../../node/config/config.ts";
import { loadConfig } from "../../../node/config/config-file.ts";
import { optionsOf } from "../../../node/config/config-flags.ts";
import { toType } from "../../../protocol/command-text.ts";

const SEED = "/ip4/10.0.0.6/tcp/4701/p2p/12D3KooWAyzoDtv4ghyroxRrCa8B3XTzHyVUh1gAdi3rqzGS7bUj";

let dataDir: string;
beforeAll(async () => {
  dataDir = await mkdtemp(join(tmpdir(), "sojourn-typed-"));
  for (const folder of ["hooks", "blank "]) await mkdir(join(dataDir, folder));
});
afterAll(() => rm(dataDir, { recursive: true }));

async function load(text: string, flags = {}) {
  await writeFile(join(dataDir, "config.json"), text);
  return loadConfig(dataDir, flags);
}

/** Returns the mistakes that the daemon refuses, or "" if it starts. */
async function complaintOf(text: string): Promise<string> {
  return load(text).then(
    () => "",
    (error: Error) => error.message,
  );
}

test.each<[text: string, expected: object]>([
  ['{ "name": "alpha " }', { name: "alpha" }],
  ['{ "name": "\\u200Balpha\\u00A0" }', { name: "alpha" }],
  ['{ "name": " " }', { name: " " }],
  ['{ "control": { "listen": "10.0.0.5:4701 " } }', { control: { listen: "10.0.0.5:4701" } }],
  ['{ "http": { "listen": "None" } }', { http: { listen: "none" } }],
  ['{ "membership": { "timings": "WAN " } }', { membership: { timings: "wan" } }],
  ['{ "qemu": { "acceleration": "KVM", "user": "qemu " } }', { qemu: { acceleration: "kvm", user: "qemu" } }],
  [
    '{ "control": { "announce": "/ip4/203.0.113.7/tcp/4701, /ip4/10.0.0.5/tcp/4701" } }',
    { control: { announce: ["/ip4/203.0.113.7/tcp/4701", "/ip4/10.0.0.5/tcp/4701"] } },
  ],
  [
    '{ "data": { "announce": ["/ip4/203.0.113.7", "/dns4/a.example.org/tcp/1 "] } }',
    { data: { announce: ["/ip4/203.0.113.7/tcp/4702", "/dns4/a.example.org/tcp/1"] } },
  ],
  ['{ "control": { "announce": "None" } }', { control: { announce: [] } }],
  [
    '{ "migration": { "networksAllowed": "bridge:br0;bridge:br1 user, network:default" } }',
    { migration: { networksAllowed: ["bridge:br0", "bridge:br1", "user", "network:default"] } },
  ],
  ['{ "migration": { "networksAllowed": "" } }', { migration: { networksAllowed: [] } }],
  [`{ "discovery": { "seeds": "${SEED}" } }`, { discovery: { seeds: [SEED] } }],
  [
    '{ "http": { "names": "a.example.org, b.example.org" } }',
    { http: { names: ["a.example.org", "b.example.org"] } },
  ],
  ['{ "migration": { "keptMemoryBytesMax": "0GiB" } }', { migration: { keptMemoryBytesMax: 0 } }],
  ['{ "hooks": { "folder": "~" } }', { hooks: { folder: homedir() } }],
  [
    '{ "name": "a", "migration": { "iterationsMax": 10 },\n"migration": { "atOnceMax": 5 } }',
    { name: "a", migration: { iterationsMax: 10, atOnceMax: 5 } },
  ],
])("the configuration %s is taken as it is meant", async (text, expected) => {
  expect((await load(text)).config).toMatchObject(expected);
});

test("a relative folder counts from the data folder, and blanks around a path are no part of it", async () => {
  const folderOf = async (folder: string) =>
    (await load(JSON.stringify({ hooks: { folder } }))).config.hooks.folder;
  expect(await folderOf("hooks")).toBe(join(dataDir, "hooks"));
  expect(await folderOf("./none ")).toBe(join(dataDir, "none"));
  expect(await folderOf(`${dataDir}/hooks `)).toBe(join(dataDir, "hooks"));
  expect(await folderOf(join(dataDir, "blank "))).toBe(join(dataDir, "blank "));
  // Released versions looked in the working directory, so a folder that is only there stays in use.
  expect(await folderOf("node_modules")).toBe(join(process.cwd(), "node_modules"));
  const { config } = await load("{}", { hooksFolder: "hooks", qemuExecutable: "qemu-system-x86_64" });
  expect([config.hooks.folder, config.qemu.executable]).toEqual([
    join(process.cwd(), "hooks"),
    "qemu-system-x86_64",
  ]);
});

test.each<[text: string, said: RegExp]>([
  ['{ "hooks": { "timeoutMs": "20s" } }', /hooks\.timeoutMs: .*write 20000, without quotes/],
  ['{ "migration": { "reconnectDelayMs": { "max": "1 min" } } }', /max: .*write 60000, /],
  ['{ "migration": { "leftSecondsMax": "30s" } }', /write 30, /],
  ['{ "migration": { "iterationsMax": "30" } }', /write 30, /],
  ['{ "migration": { "writeSlowdownMax": "25%" } }', /write 0\.25, /],
  ['{ "migration": { "writeSlowdownMax": "0,25" } }', /write 0\.25, /],
  ['{ "migration": { "writeSlowdownMax": 25 } }', /write 0\.25 for 25 %/],
  ['{ "discovery": { "mdns": "yes" } }', /write true, without quotes/],
  ['{ "discovery": { "mdns": 0 } }', /write false, without quotes/],
  ['{ "migration": { "iterationsMax": null } }', /delete the line, and the default applies/],
  [
    '{ "migration": { "keptMemoryBytesMax": "4,5 GiB" } }',
    /must be a size such as .*, or 0: .*write 4\.5GiB/,
  ],
  ['{ "migration": { "keptMemoryBytesMax": "none" } }', /must be a size such as .*, or 0$/],
  ['{ "membership": { "timings": "internet" } }', /membership\.timings: must be lan or wan/],
  ["{\n  # this host\n}", /line 2: comments begin with \/\//],
  ['{ "name": "alpha" }\n{ "faults": true }', /line 2: .*put its settings into the first one/],
])("the configuration %s is refused, and the error says what to write", async (text, said) => {
  expect(await complaintOf(text)).toMatch(said);
});

/** Reads the configuration, and returns what `status` and `doctor` would say of it. */
async function warningsIn(text: string, flags = {}): Promise<{ config: NodeConfig; said: string[] }> {
  const { config, warnings } = await load(text, flags);
  return { config, said: warnings.map(({ found, costs, remedy }) => `${found}; ${costs}. ${remedy}`) };
}

test.each<[text: string, said: RegExp, released: object]>([
  [
    '{ "migration": { "bandwidthMaxBytesPerSecond": 50 } }',
    /bandwidthMaxBytesPerSecond .* 50 bytes; .*did you mean "50MiB"/,
    { migration: { bandwidthMaxBytesPerSecond: 50 } },
  ],
  [
    '{ "migration": { "freeBytesMin": "10 " } }',
    /freeBytesMin .* 10 bytes; .*did you mean "10GiB"/,
    { migration: { freeBytesMin: 10 } },
  ],
  [
    '{ "name": "a",\n "faults": false,\n "name": "b" }',
    /name appears twice in config\.json, in lines 1 and 3; only the last one counts/,
    { name: "b" },
  ],
  [
    '{ "migration": { "atOnceMax": 1 },\n"migration": { "atOnceMax": 5 } }',
    /migration\.atOnceMax appears twice .* lines 1 and 2;/,
    { migration: { atOnceMax: 5 } },
  ],
  [
    '{ "migration": { "iterationMax": 9 }, "migration": { "atOnceMax": 5 } }',
    /appears twice .*did you mean .*iterationsMax.*only the last one counts/,
    { migration: { atOnceMax: 5, iterationsMax: 30 } },
  ],
  ['{ "dataDir": "/srv/sojourn" }', /names the data folder \/srv\/sojourn; .*--data-dir or SOJOURN_DATA/, {}],
  [
    '{ "control": { "listen": "0.0.0.0:0", "announce": "/ip4/203.0.113.7" } }',
    /control\.announce has the address \/ip4\/203\.0\.113\.7, .*no host can connect to it/,
    { control: { announce: ["/ip4/203.0.113.7"] } },
  ],
  [
    '{ "migration": { "networksAllowed": "bridge:br0;br1" } }',
    /bridge:br0;br1, which is read as a single network's name/,
    { migration: { networksAllowed: ["bridge:br0;br1"] } },
  ],
  ['{ "api": { "socketPath": "run/api.sock" } }', /api\.socketPath .*write the whole path/, {}],
])(
  "a daemon starts with %s as before, and the doubtful setting is reported",
  async (text, said, released) => {
    // `up` always passes the data folder.
    const { config, said: reported } = await warningsIn(text, { dataDir });
    expect(reported).toEqual([expect.stringMatching(said)]);
    expect(config).toMatchObject({ dataDir, ...released });
  },
);

test.each([
  "{}",
  '{ "migration": { "freeBytesMin": "10B", "keptMemoryBytesMax": 0, "bandwidthMaxBytesPerSecond": 12500000 } }',
  '{ "name": "a", "name": "a" }',
  `{ "discovery": { "seeds": ["${SEED}"] }, "control": { "announce": "/dns4/a.example.org/tcp/4701" } }`,
])("the configuration %s is not doubted", async (text) => {
  expect((await warningsIn(text)).said).toEqual([]);
  expect((await warningsIn(JSON.stringify({ dataDir }))).said).toEqual([]);
});

test.each(["config.json.txt", "Config.json", "config.jsonc", "config.json "])(
  "a configuration that is called %j is not read, and status says so",
  async (name) => {
    const folder = await mkdtemp(join(dataDir, "named-"));
    expect((await loadConfig(folder)).warnings).toEqual([]);
    await writeFile(join(folder, name), "{}");
    expect((await loadConfig(folder)).warnings).toEqual([
      expect.objectContaining({ remedy: toType`mv ${join(folder, name)} ${join(folder, "config.json")}` }),
    ]);
    await writeFile(join(folder, "config.json"), "{}");
    expect((await loadConfig(folder)).warnings).toEqual([]);
  },
);

test("a size without a unit is doubted for every setting that is a size, and also as a flag", async () => {
  const sizes = optionsOf(NodeConfigSchema).filter(({ flag }) => flag.endsWith(" <size>"));
  expect(sizes.length).toBeGreaterThan(4);
  for (const { path } of sizes) {
    // The schema refuses this one if it is too small.
    if (path.at(-1) === "connectionBytesMax") continue;
    const [section = "", key = ""] = path;
    expect((await warningsIn(JSON.stringify({ [section]: { [key]: 7 } }))).said).toEqual([
      expect.stringContaining(path.join(".")),
    ]);
  }
  const { said } = await warningsIn("{}", { migrationBandwidthMaxBytesPerSecond: "50" });
  expect(said).toEqual([expect.stringContaining("50 bytes")]);
});
