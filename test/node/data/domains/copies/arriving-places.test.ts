/** Tests which arriving disks get volumes. A script with a folder for its zvols stands in for `zfs`. */

import { existsSync, mkdirSync, mkdtempSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, it, vi } from "vitest";
import {
  createCopy,
  placeOf,
  refuseFullStore,
  removeCopy,
} from "../../../../../node/data/domains/copies/arriving-places.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { volumeStoreOf } from "../../../../../node/hypervisors/volume-stores.ts";

const MIB = 1 << 20;
const ZFS = `#!/bin/sh
cd "\${0%/*}/zvol"
for last; do :; done
[ -d "\${last%/sojourn-*}" ] || { echo "cannot open '$last': dataset does not exist" >&2; exit 1; }
case $1 in
list) find "$last" -printf '%p\\t${8 * MIB}\\n' ;;
create) truncate --size "$3" "$last" ;;
destroy) rm "$last" ;;
esac`;

let folder: string;
let hypervisor: Pick<Hypervisor, "manager" | "volumes">;
let volume: string;
let file: string;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-places-"));
  mkdirSync(join(folder, "zvol/tank/vms"), { recursive: true });
  writeFileSync(join(folder, "zfs"), ZFS, { mode: 0o755 });
  vi.stubEnv("PATH", `${folder}:${process.env.PATH}`);
  [volume, file] = [join(folder, "zvol/tank/vms/sojourn-d-vda"), join(folder, "vda.img")];
  hypervisor = { manager: undefined, volumes: volumeStoreOf({ zfsDataset: "tank/vms" }, folder) };
});

afterEach(() => {
  vi.unstubAllEnvs();
  rmSync(folder, { recursive: true });
});

function place({
  sizeBytes = MIB,
  config = "",
  known = undefined as string | undefined,
} = {}): Promise<string> {
  return placeOf(
    { hypervisor, paths: { vbdFile: () => file } },
    { id: "d", config },
    { name: "vda", sizeBytes, known },
  );
}

it("a raw disk gets a volume of its size, which can be deleted again", async () => {
  const copy = { domain: "d", name: "vda", path: await place(), sizeBytes: MIB };
  await createCopy(hypervisor, copy);
  expect(statSync(volume).size).toBe(MIB);
  expect(await place({ known: volume })).toBe(volume);
  for (const _time of [1, 2]) await removeCopy([hypervisor], copy);
  expect(existsSync(volume)).toBe(false);
});

it("a qcow2 image, and a disk that would be rounded up, get files", async () => {
  expect(await place({ config: '{"qcow2":["vda"]}' })).toBe(file);
  expect(await place({ sizeBytes: MIB + 4096 })).toBe(file);
});

it("a volume that no record names is left alone, because it may be a copy that was set aside", async () => {
  writeFileSync(volume, "the last writes");
  expect(await place()).toBe(file);
});

it("a recorded file stays the disk's place, but a device that is gone does not", async () => {
  expect(await place({ known: "/srv/gone.img" })).toBe("/srv/gone.img");
  expect(await place({ known: "/dev/gone/vda" })).toBe(volume);
});

it("a store that is too small or missing is named, and volumes need no space in files", async () => {
  const fits = (sizeBytes: number): Promise<number> => {
    const copies = [
      { domain: "d", name: "vda", path: volume, sizeBytes },
      { domain: "d", name: "vdb", path: file, sizeBytes: MIB },
    ];
    return refuseFullStore(hypervisor, copies, { hostName: "beta", dataBytes: MIB }).then(
      ({ fileBytesMax }) => fileBytesMax,
    );
  };
  expect(await fits(8 * MIB)).toBe(MIB);
  await expect(fits(9 * MIB)).rejects.toThrow("the ZFS dataset tank/vms of beta");
  rmSync(join(folder, "zvol/tank"), { recursive: true });
  await expect(place()).rejects.toThrow("dataset does not exist");
});
