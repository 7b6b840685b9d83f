import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, it } from "vitest";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import { keptUuidFile, XlWithIds } from "../../../../node/hypervisors/xen/kept-uuids.ts";

const ID = "0b5a4cf6-8e0f-4a52-9d4e-0d3b5f2f6a11";
const UUID = "c7a5fdb0-cdaf-9455-926a-d65c16db1809";
const SPEC = { id: ID, name: "web", memoryBytes: 96 << 20, config: JSON.stringify({ uuid: UUID }), vbds: [] };

let folder: string;

/** Each call stands for another process of the daemon. */
const xl = (): XlWithIds => new XlWithIds(join(folder, "xl"), folder);

/** Gives Xen a domain with the UUID. Without `target`, xl does not tell its configuration. */
function hasDomain(name: string, target?: string, state = "-b----"): void {
  writeFileSync(join(folder, "list-v"), `${name} 7 96 1 ${state} 1.2 ${UUID} - -`);
  const disks = [{ pdev_path: target, vdev: "xvda" }];
  const config = { c_info: { type: "pvh" }, b_info: { max_memkb: 1, target_memkb: 1 }, disks };
  writeFileSync(join(folder, "list--long"), JSON.stringify(target === undefined ? [] : [{ config }]));
}

beforeEach(async () => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-uuid-"));
  writeFileSync(join(folder, "xl"), `#!/bin/sh\nexec cat "${folder}/$1$2"`, { mode: 0o755 });
  await new DomainFolder({ runDir: folder, id: ID }).create(ID, { mode: "boot", spec: SPEC });
  await xl().expect(SPEC);
});

afterEach(() => rmSync(folder, { recursive: true }));

it.each<[string, Parameters<typeof hasDomain>]>([
  ["has its disks, under any name", ["renamed", `${ID}/root`]],
  ["is being created under its name", ["web"]],
  ["arrives", ["web--incoming"]],
  ["is being removed", ["(null)", undefined, "--p--d"]],
])("a domain with a VM's UUID is that VM's if it %s", async (_what, domain) => {
  hasDomain(...domain);
  expect(await xl().find(ID)).toMatchObject({ domid: 7 });
});

it.each<[string, Parameters<typeof hasDomain>]>([
  ["has other disks, even under its name", ["web", "/dev/vg0/web"]],
  ["is being created under another name", ["clone"]],
])(
  "a domain with a VM's UUID is left alone, and keeps the VM from starting, if it %s",
  async (_what, domain) => {
    hasDomain(...domain);
    expect(await xl().find(ID)).toBeUndefined();
    await expect(xl().refuseTwin(SPEC)).rejects.toThrow(`sojourn set web --config '{"uuid":null}'`);
    await xl().refuseTwin({ ...SPEC, config: "{}" });
  },
);

it("a VM does not count as ended because another domain with its UUID is being removed", async () => {
  hasDomain(`(null) 5 0 1 --p--d 1.2 ${UUID} - -\nweb`, `${ID}/root`);
  expect(await xl().find(ID)).toMatchObject({ domid: 7 });
});

it("a VM that has left Xen has no claim to its UUID", async () => {
  hasDomain("web");
  await xl().forget(ID);
  expect(await xl().find(ID)).toBeUndefined();
  expect(existsSync(keptUuidFile(folder, ID))).toBe(false);
});
