import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test, vi } from "vitest";
import { volumeStoreOf } from "../../../node/hypervisors/volume-stores.ts";

test("a thin pool whose use LVM cannot tell does not count as empty", async () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-lvm-"));
  vi.stubEnv("PATH", `${folder}:${process.env.PATH}`);
  onTestFinished(() => {
    vi.unstubAllEnvs();
    rmSync(folder, { recursive: true });
  });
  const prints = (command: string, line: string): void =>
    writeFileSync(join(folder, command), `#!/bin/sh\necho '  ${line}'\n`, { mode: 0o755 });
  const store = volumeStoreOf({ volumeGroup: "vg0/pool" })!;
  prints("vgs", "4194304\t0");
  prints("lvs", "pool\ttwi-aotz--\t1000\t25.00");
  expect(await store.state()).toMatchObject({ freeBytes: 750 });
  prints("lvs", "pool\ttwi---tz--\t1000\t");
  await expect(store.state()).rejects.toThrow("lvchange --activate y vg0/pool");
});
