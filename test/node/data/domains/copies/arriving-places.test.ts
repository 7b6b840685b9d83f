/** Tests which arriving disks get volumes. A script with a folder for its zvols stands in for `zfs`. */

import { existsSync, mkdirSync, mkdtempSync, renameSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, it, vi } from "vitest";
import { hostPaths } from "../../../../../node/config/host-paths.ts";
import { placeOf, refuseFullStore } from "../../../../../node/data/domains/copies/arriving-places.ts";
import { type OtherFormsHost, removeFormer } from "../../../../../node/data/domains/copies/other-forms.ts";
import type { Gate } from "../../../../../node/data/domains/disks/gate/gate.ts";
import type { Hypervisor } from "../../../../../node/hypervisors/hypervisor.ts";
import { volumeStoreOf } from "../../../../../node/hypervisors/volume-stores.ts";
import { hasLoopDevices, loopDeviceOn } from "../../../../loop-devices.ts";
import { MemoryMetadata } from "../../../../storage/metadata/memory-metadata.ts";
import { withGate } from "../disks/gate/lone-gate.ts";

const MIB = 1 << 20;
const ZFS = `#!/bin/sh
cd "\${0%/*}/zvol"
for last; do :; done
[ -d "\${last%/sojourn-*}" ] || { echo "cannot open '$last': dataset does not exist" >&2; exit 1; }
case $* in
get*) cat volmode ;;
list*snapshot*) cat snapshots ;;
list*) cat unlinked 2>/dev/null; find "$last" -printf '%p\\t${8 * MIB}\\n' ;;
create*" -n "*) printf 'create\\t%s\\nproperty\\trefreservation\\t%s\\n' "$last" $(($3 + ${MIB})) ;;
create*volmode*) echo first >"$last"; (sleep 0.1; truncate --size "$3" next; mv next "$last") >/dev/null 2>&1 & ;;
create*) truncate --size "$3" "$last" ;;
destroy*) if rm busy 2>/dev/null; then echo "cannot destroy '$last': dataset is busy" >&2; exit 1; fi; rm "$last" ;;
esac`;

let folder: string;
let hypervisor: Pick<Hypervisor, "manager" | "volumes">;
let volume: string;
let file: string;
let gate: Gate;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-places-"));
  mkdirSync(join(folder, "zvol/tank/vms"), { recursive: true });
  writeFileSync(join(folder, "zfs"), ZFS, { mode: 0o755 });
  writeFileSync(join(folder, "zvol/volmode"), "dev\n");
  writeFileSync(join(folder, "zvol/snapshots"), "");
  vi.stubEnv("PATH", `${folder}:${process.env.PATH}`);
  [volume, file] = [join(folder, "zvol/tank/vms/sojourn-d-vda"), join(folder, "vda.img")];
  hypervisor = {
    manager: undefined,
    volumes: volumeStoreOf({ zfsDataset: "tank/vms" }, { devices: folder }),
  };
  const host = { self: "A", metadata: new MemoryMetadata(), paths: hostPaths(folder) };
  ({ gate } = withGate({ ...host, hypervisors: new Map([["xen", hypervisor]]) }).domains.vbds);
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
    { hypervisor, paths: { vbdFile: () => file, vbds: folder } },
    { id: "d", config },
    { name: "vda", sizeBytes, known },
  );
}

it("a raw disk gets a volume of its size, which can be deleted again", async () => {
  const copy = { domain: "d", name: "vda", path: await place(), sizeBytes: MIB };
  await gate.create(copy);
  expect(statSync(volume).size).toBe(MIB);
  expect(await place({ known: volume })).toBe(volume);
  for (const _time of [1, 2]) await gate.remove(copy);
  expect(existsSync(volume)).toBe(false);
});

it("a new zvol is used only after ZFS has made its device anew, to apply the mode", async () => {
  writeFileSync(join(folder, "zvol/volmode"), "default\n");
  await gate.create({ domain: "d", name: "vda", path: volume, sizeBytes: MIB });
  expect(statSync(volume).size).toBe(MIB);
});

it("a zvol that is busy for a moment is deleted; one with snapshots stays, and they are named", async () => {
  const copy = { domain: "d", name: "vda", path: volume, sizeBytes: MIB };
  await gate.create(copy);
  writeFileSync(join(folder, "zvol/snapshots"), "tank/vms/sojourn-d-vda@hourly\n");
  await expect(gate.remove(copy)).rejects.toThrow(/@hourly.*zfs destroy '?tank.vms.sojourn-d-vda@%/);
  expect(existsSync(volume)).toBe(true);
  writeFileSync(join(folder, "zvol/snapshots"), "");
  writeFileSync(join(folder, "zvol/busy"), "");
  await gate.remove(copy);
  expect(existsSync(volume)).toBe(false);
});

it("a volume without a device is neither created again nor deleted, and is recognised when it is back", async () => {
  const copy = { domain: "d", name: "vda", path: volume, sizeBytes: 8 * MIB };
  await gate.create(copy);
  renameSync(volume, file);
  writeFileSync(join(folder, "zvol/unlinked"), "tank/vms/sojourn-d-vda\t0\n");
  const refusal = /sojourn-d-vda is missing.*udevadm trigger/;
  await expect(gate.create(copy)).rejects.toThrow(refusal);
  await expect(gate.remove(copy)).rejects.toThrow(refusal);
  const fits = refuseFullStore(hypervisor, [copy], { hostName: "beta", dataBytes: MIB });
  await expect(fits).rejects.toThrow(refusal);
  renameSync(file, volume);
  expect((await gate.examine(copy)).foreign).toBeUndefined();
});

it("a replaced volume with snapshots keeps a record, and does not fail its replacement", async () => {
  const copy = { domain: "d", name: "vda", path: volume, sizeBytes: MIB, exportToken: "t" };
  await gate.create(copy);
  writeFileSync(join(folder, "zvol/snapshots"), "tank/vms/sojourn-d-vda@hourly\n");
  const metadata = new MemoryMetadata();
  const host = { metadata, domains: { vbds: { gate } } } as unknown as OtherFormsHost;
  await removeFormer(host, [copy], (vbds) => metadata.journal.commit({ vbds }));
  expect(await metadata.vbds.list("d")).toMatchObject([{ name: "vda~replaced", path: volume }]);
});

it.skipIf(!hasLoopDevices())(
  "Xen's disks get files if the volume group has sectors of 4096 bytes",
  async () => {
    writeFileSync(join(folder, "pv"), Buffer.alloc(MIB));
    writeFileSync(join(folder, "lvs"), "#!/bin/sh\n", { mode: 0o755 });
    for (const sectorBytes of [512, 4096]) {
      using device = loopDeviceOn(join(folder, "pv"), "--sector-size", `${sectorBytes}`);
      const vgs = `#!/bin/sh\ncase $* in *pv_name*) echo "  ${device.path}" ;; *) printf '  4096\\t0\\n' ;; esac`;
      writeFileSync(join(folder, "vgs"), vgs, { mode: 0o755 });
      hypervisor = { ...hypervisor, volumes: volumeStoreOf({ volumeGroup: "vg" }, { sectorBytesMax: 512 }) };
      expect(await place()).toBe(sectorBytes === 512 ? "/dev/vg/sojourn-d-vda" : file);
    }
  },
);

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
  expect(await fits(7 * MIB)).toBe(MIB);
  // A zvol reserves more than its size.
  await expect(fits(8 * MIB)).rejects.toThrow("the ZFS dataset tank/vms of beta");
  rmSync(join(folder, "zvol/tank"), { recursive: true });
  await expect(place()).rejects.toThrow("dataset does not exist");
});
