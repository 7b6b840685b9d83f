/** The changes that a daemon stores at its stop lack the writes under an earlier release that runs in between. */

import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { DomainFolder } from "../../node/hypervisors/domain-folder.ts";
import { Cluster } from "../../testnet/harness/cluster.ts";
import type { Build } from "../../testnet/harness/executable.ts";
import { IDLE_GUEST } from "../../testnet/labs/week/guest.ts";
import { nbdWriter } from "../../testnet/labs/week/writers.ts";
import { sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";
import { releasedProgram, whyMissing } from "./released-program.ts";

/** The first leaves the file with the changes alone. The second reads it, but knows no backups in it. */
const VERSIONS = ["b772e3d4", "e5120dfa"] as const;

test.skipIf(VERSIONS.some(whyMissing))(
  "a backup has the writes between a downgrade and a new update",
  { timeout: 600_000 },
  async () => {
    const cluster = await Cluster.start({ names: ["alpha"], config: { http: { listen: "none" } } });
    onTestFinished(() => cluster.stop());
    const alpha = cluster.host("alpha");
    const folder = join(cluster.folder, "backup");
    const machine = { hypervisor: "wasm", config: IDLE_GUEST, memoryBytes: 4 << 20 };
    const vbds = [{ name: "root", sizeBytes: 1 << 20 }];
    const { domain: id } = await alpha.call("create", { name: "web", ...machine, vbds });
    let writes = 0;
    const writeUnder = async (build: Build): Promise<void> => {
      alpha.install(build);
      await alpha.restart();
      const writer = await nbdWriter(new DomainFolder({ runDir: alpha.runDir, id }));
      writes += 1;
      await writer.write("root", writes, Uint32Array.of(writes)).finally(writer.close);
    };

    await sojournJson(alpha, "backup", "web", "--to", folder);
    for (const version of VERSIONS) {
      await writeUnder(await releasedProgram(version));
      await writeUnder("sources");
      expect(await sojourn(alpha, "backup", "web", "--to", folder)).toMatchObject({ code: 0 });
      expect(sha256(join(folder, "root.raw")), version).toBe(sha256(await vbdPath(alpha, "web")));
    }
  },
);
