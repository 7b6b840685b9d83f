import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeAll, expect, it } from "vitest";
import { examineFarLinks } from "../../../../node/cli/doctor/host.ts";

let root: string;
beforeAll(async () => {
  root = await mkdtemp(join(tmpdir(), "sojourn-far-"));
  await mkdir(join(root, "proc/sys/net/ipv4"), { recursive: true });
});
afterAll(() => rm(root, { recursive: true }));

it.each([
  { isFar: true, setting: "4096\t131072\t6291456\n", states: ["limited"] },
  { isFar: true, setting: "4096\t131072\t16777216\n", states: ["limited"] },
  { isFar: true, setting: "4096\t131072\t33554432\n", states: ["ok"] },
  { isFar: true, setting: "", states: [] },
  { isFar: false, setting: "4096\t131072\t6291456\n", states: [] },
])(
  "`doctor` names the setting that slows data from far hosts: $states",
  async ({ isFar, setting, states }) => {
    await writeFile(join(root, "proc/sys/net/ipv4/tcp_rmem"), setting);
    const found = await examineFarLinks({ isFar, root });
    expect(found.map(({ state }) => state)).toEqual(states);
    if (states[0] === "limited") expect(found[0]!.remedy).toContain("sysctl -w net.ipv4.tcp_rmem=");
  },
);
