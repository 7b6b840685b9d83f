import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { homedir, hostname, tmpdir } from "node:os";
import { join } from "node:path";
import { generateKeyPairFromSeed } from "@libp2p/crypto/keys";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { Command } from "commander";
import { expect, test } from "vitest";
import { z } from "zod";
import { NodeConfigSchema, parseConfig } from "../../../node/config/config.ts";
import { readConfigFile } from "../../../node/config/config-file.ts";
import { applyFlags, configReference, flagsOf, optionsOf } from "../../../node/config/config-flags.ts";
import { listenMultiaddr, parseListen } from "../../../node/config/listen.ts";

const HOST_A = peerIdFromPrivateKey(
  await generateKeyPairFromSeed("Ed25519", new Uint8Array(32).fill(1)),
).toString();
const at = (port: number, host: string) => `/ip4/10.0.0.5/tcp/${port}/p2p/${host}`;

function issuesOf(value: unknown): readonly string[] {
  try {
    parseConfig(value, "test");
    return [];
  } catch (error) {
    expect(error).toMatchObject({ code: "CONFIG_INVALID", exitCode: 2 });
    return (error as { detail: { issues: string[] } }).detail.issues;
  }
}

test("an empty configuration gets every default", () => {
  const config = parseConfig({ dataDir: "/data" }, "test");
  expect(config).toMatchObject({
    name: hostname(),
    control: { listen: "0.0.0.0:4701" },
    data: { listen: "0.0.0.0:4702" },
    api: { socketPath: "/data/api.sock" },
    migration: {
      iterationsMax: 30,
      totalSentFactorMax: 3,
      freezeTimeoutMs: 10_000,
      hotSendsMax: 3,
      sentInVainMax: 0.1,
      leftSecondsMax: 30,
      writeSlowdownMax: 0,
      stallTimeoutMs: 15_000,
      reconnectDelayMs: { min: 200, max: 5_000 },
    },
    wasm: { memoryMaxBytes: 2 ** 30 },
    faults: false,
  });
  expect(config.migration).not.toHaveProperty("bandwidthMaxBytesPerSecond");
});

test("`migration.ifBusy` is a list or a text with commas, and `stay` excludes the others", () => {
  const read = (ifBusy: unknown): unknown => parseConfig({ migration: { ifBusy } }, "test").migration.ifBusy;
  expect([undefined, "Slow, restart", ["stay"]].map(read)).toEqual([["slow"], ["slow", "restart"], ["stay"]]);
  for (const ifBusy of ["stay,slow", "fast", []]) expect(issuesOf({ migration: { ifBusy } })).toHaveLength(1);
});

test("a name of the HTTP interface is taken out of the address that a user has copied from a browser", () => {
  const names = {
    "https://sojourn.example.org": "sojourn.example.org",
    "http://Sojourn.example.org:8443/#code": "sojourn.example.org",
    "sojourn.example.org:4700": "sojourn.example.org",
    " sojourn.example.org. ": "sojourn.example.org",
    "büro.example.org": "xn--bro-hoa.example.org",
    "[fd00::5]:4700": "[fd00::5]",
    "fd00::5": "[fd00::5]",
    alpha_1: "alpha_1",
    // Earlier versions accepted every text, so the daemon has to start with it.
    "my page": "my page",
  };
  expect(parseConfig({ http: { names: Object.keys(names) } }, "test").http.names).toEqual(
    Object.values(names),
  );
});

test("a section with one value set keeps its other defaults", () => {
  const config = parseConfig(
    { migration: { reconnectDelayMs: { max: 9_000 }, bandwidthMaxBytesPerSecond: "64MiB" } },
    "test",
  );
  expect(config.migration).toMatchObject({
    iterationsMax: 30,
    reconnectDelayMs: { min: 200, max: 9_000 },
    bandwidthMaxBytesPerSecond: 64 << 20,
  });
});

test("an unknown setting is refused by its name", () => {
  expect(issuesOf({ colour: "red" })).toEqual(["configuration: there is no setting colour"]);
  expect(issuesOf({ discovery: { peers: [] } })).toEqual([expect.stringMatching(/^discovery: .*"peers"/)]);
});

test.each<[string, unknown, RegExp]>([
  ["an unknown key", { colour: "red" }, /^configuration: .*colour/],
  ["an unknown key of a section", { migration: { iterationMax: 3 } }, /^migration: .*iterationMax/],
  ["a number out of range", { migration: { iterationsMax: 0 } }, /^migration\.iterationsMax: /],
  ["text for a number", { migration: { iterationsMax: "30" } }, /^migration\.iterationsMax: /],
  ["a text that is no size", { wasm: { memoryMaxBytes: "much" } }, /^wasm\.memoryMaxBytes: .*64MiB/],
  ["a size below one", { wasm: { memoryMaxBytes: -5 } }, /^wasm\.memoryMaxBytes: .*64MiB/],
  ["a host name to listen on", { control: { listen: "localhost:1" } }, /^control\.listen: .*IP address/],
  ["a port above 65535", { data: { listen: "127.0.0.1:65536" } }, /^data\.listen: /],
  [
    "an address that is no multiaddr",
    { control: { announce: "10.0.0.5:4701" } },
    /^control\.announce\.0: .*multiaddr/,
  ],
  [
    "a seed's address without its id",
    { discovery: { seeds: ["/ip4/10.0.0.5/tcp/1"] } },
    /^discovery\.seeds\.0: .*\/p2p\//,
  ],
  [
    "both listeners on one port",
    { control: { listen: "127.0.0.1:5" }, data: { listen: "127.0.0.1:5" } },
    /^data\.listen: .*control\.listen/,
  ],
  [
    "a minimum delay above the maximum",
    { migration: { reconnectDelayMs: { min: 900, max: 800 } } },
    /^migration\.reconnectDelayMs\.min: .*reconnectDelayMs\.max/,
  ],
  [
    "a stall timeout shorter than the reconnect delay",
    { migration: { stallTimeoutMs: 90 } },
    /^migration\.stallTimeoutMs: .*reconnectDelayMs/,
  ],
  [
    "a data folder whose path is too long for a socket",
    { dataDir: `/${"d".repeat(120)}` },
    /^dataDir: .*107/,
  ],
  [
    "a socket path that is too long",
    { api: { socketPath: `/${"d".repeat(120)}` } },
    /^api\.socketPath: .*107/,
  ],
  ["a list in place of an object", [], /^configuration: /],
])("the configuration is refused for %s, and the error names the setting", (_, value, issue) => {
  expect(issuesOf(value)).toEqual([expect.stringMatching(issue)]);
});

test.each<[key: string, value: unknown, meant: string]>([
  ["iterationsMax", { iterationsMax: 3 }, '{ "migration": { "iterationsMax": … } }'],
  ["control.listen", { "control.listen": "127.0.0.1:1" }, '{ "control": { "listen": … } }'],
  ["Name", { Name: "a" }, '{ "name": … }'],
  ["data-dir", { "data-dir": "/data" }, '{ "dataDir": … }'],
  ["Migration", { Migration: {} }, '{ "migration": … }'],
  ["Listen", { control: { Listen: "127.0.0.1:1" } }, '{ "control": { "listen": … } }'],
  ["iterationMax", { migration: { iterationMax: 3 } }, '{ "migration": { "iterationsMax": … } }'],
  ["socketPath", { control: { socketPath: "/a" } }, '{ "api": { "socketPath": … } }'],
])("the unknown setting %s is refused, and the error suggests the right one", (key, value, meant) => {
  expect(issuesOf(value)).toEqual([expect.stringContaining(key)]);
  expect(issuesOf(value)[0]).toContain(`did you mean ${meant}?`);
});

test("a path in the configuration may begin with `~`, the home of the daemon's user", () => {
  const config = parseConfig({ dataDir: "~/data", hooks: { folder: "~/hooks" } }, "test");
  expect([config.dataDir, config.hooks.folder]).toEqual([join(homedir(), "data"), join(homedir(), "hooks")]);
});

test("both listeners may use port 0, which stands for any free port", () => {
  expect(issuesOf({ control: { listen: "127.0.0.1:0" }, data: { listen: "127.0.0.1:0" } })).toEqual([]);
});

test("every setting has a description, and every default has a reason", () => {
  const options = optionsOf(NodeConfigSchema);
  expect(options.length).toBeGreaterThan(15);
  for (const { path, description, defaultValue, reason } of options) {
    expect(description, path.join(".")).not.toBe("");
    if (defaultValue !== undefined) expect(reason?.length, path.join(".")).toBeGreaterThan(10);
  }
});

test("the configuration reference names every setting with its default and the reason", () => {
  const text = configReference(NodeConfigSchema);
  expect(text).toContain(
    "migration.iterationsMax\n    most pre-copy iterations; then the VM's memory is copied, however many blocks are left\n    default 30: as in Xen",
  );
  for (const { path } of optionsOf(NodeConfigSchema)) expect(text).toContain(`${path.join(".")}\n`);
});

/** Returns the configuration that the daemon gets from this command line. */
function parsedWith(args: readonly string[], file?: unknown) {
  const command = new Command().exitOverride().configureOutput({ writeErr() {} });
  for (const option of flagsOf(NodeConfigSchema)) command.addOption(option);
  command.parse(args, { from: "user" });
  return parseConfig(applyFlags(NodeConfigSchema, file, command.opts()), "the command line");
}

test("every setting has a command-line flag of its own", () => {
  const flags = flagsOf(NodeConfigSchema).map(({ long }) => long);
  expect(flags).toEqual(expect.arrayContaining(["--name", "--migration-reconnect-delay-ms-min", "--faults"]));
  expect(new Set(flags).size).toBe(flags.length);
});

test("flags override the configuration file, and the file overrides the defaults", () => {
  const file = { name: "from-file", migration: { iterationsMax: 7, hotSendsMax: 2 }, dataDir: "/data" };
  const config = parsedWith(
    [
      "--migration-iterations-max",
      "9",
      "--wasm-memory-max-bytes",
      "2GiB",
      "--faults",
      "--discovery-seeds",
      JSON.stringify([at(1, HOST_A)]),
    ],
    file,
  );
  expect(config).toMatchObject({ name: "from-file", faults: true, wasm: { memoryMaxBytes: 2 ** 31 } });
  expect(config.discovery.seeds).toEqual([at(1, HOST_A)]);
  expect(config.migration).toMatchObject({ iterationsMax: 9, hotSendsMax: 2, totalSentFactorMax: 3 });
  expect(file.migration.iterationsMax).toBe(7);
});

test("without flags the configuration file applies, and without a file the defaults", () => {
  expect(parsedWith([]).migration.iterationsMax).toBe(30);
  expect(parsedWith([], { name: "x" }).name).toBe("x");
});

test("a wrong flag is refused with the setting's path, and so is a mistake in the file that no flag mends", () => {
  const flags = { migrationIterationsMax: "many", discoverySeeds: "[" };
  expect(issuesOf(applyFlags(NodeConfigSchema, {}, flags))).toEqual([
    expect.stringMatching(/^discovery\.seeds: /),
    expect.stringMatching(/^migration\.iterationsMax: /),
  ]);
  expect(issuesOf(applyFlags(NodeConfigSchema, { migration: 5 }, { migrationIterationsMax: "3" }))).toEqual([
    expect.stringMatching(/^migration: /),
  ]);
  expect(issuesOf(applyFlags(NodeConfigSchema, [], { name: "x" }))).toHaveLength(1);
});

test("flags can be made from any schema, not only from that of the configuration", () => {
  const schema = z.strictObject({
    deepSection: z.strictObject({ someText: z.string().default("a") }).prefault({}),
  });
  expect(optionsOf(schema)).toEqual([
    {
      path: ["deepSection", "someText"],
      kind: "text",
      flag: "--deep-section-some-text <text>",
      description: "",
      defaultValue: "a",
      reason: undefined,
    },
  ]);
});

test("a configuration file may be missing, and may have lines of comments, but has to be JSON", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-config-"));
  const file = join(folder, "config.json");
  expect(await readConfigFile(file)).toBeUndefined();
  await writeFile(file, '{"name": "a"}');
  expect(await readConfigFile(file)).toEqual({ name: "a" });
  await writeFile(file, '// this host\n{\n  // as people call it\n  "name": "a // b"\n}\n// the end\n');
  expect(await readConfigFile(file)).toEqual({ name: "a // b" });
  await writeFile(file, "{name: a}");
  await expect(readConfigFile(file)).rejects.toMatchObject({
    code: "CONFIG_INVALID",
    message: expect.stringContaining(file),
  });
  await rm(folder, { recursive: true });
});

test("the addresses to announce may be one, several, or none", () => {
  const announced = (announce: unknown) => parseConfig({ control: { announce } }, "test").control.announce;
  const [one, other] = ["/ip4/10.0.0.5/tcp/4701", "/ip4/192.0.2.5/tcp/4701"];
  expect(announced(one)).toEqual([one]);
  expect(announced(`${one},${other}`)).toEqual([one, other]);
  expect(announced([one, other])).toEqual([one, other]);
  expect(announced("none")).toEqual([]);
  expect(parseConfig({}, "test").control.announce).toBeUndefined();
});

test("a listen address becomes a multiaddr, and an invalid one is refused", () => {
  expect(parseListen("[::1]:0")).toEqual({ host: "::1", port: 0 });
  expect([listenMultiaddr("127.0.0.1:4701"), listenMultiaddr("[fe80::1]:9")]).toEqual([
    "/ip4/127.0.0.1/tcp/4701",
    "/ip6/fe80::1/tcp/9",
  ]);
  for (const text of ["", "127.0.0.1", "::1:5", "[127.0.0.1]:5", "1.2.3:5", "256.1.1.1:5", "127.0.0.1:-1"]) {
    expect(parseListen(text), text).toBeUndefined();
  }
});

test("the HTTP interface may listen on an address that others can reach only if it has a certificate", () => {
  const asked = (http: object) => issuesOf({ dataDir: "/data", http });
  for (const listen of ["0.0.0.0:4700", "[::]:4700"]) {
    expect(asked({ listen })).toEqual([
      expect.stringMatching(/^http\.listen: without TLS, others on the network could read .*http\.tls/),
    ]);
  }
  const tls = { certificate: "/etc/ssl/host.pem", key: "/etc/ssl/host.key" };
  for (const http of [{ listen: "0.0.0.0:4700", tls }, { listen: "[::1]:0" }, { listen: "none" }]) {
    expect(asked(http)).toEqual([]);
  }
});
