/**
 * Opens the archives of `test/released/make-data.ts` with two daemons each. An archive counts as a copied data folder,
 * so its replicas are compared. Each test continues where the previous one ended.
 */

import { execFileSync } from "node:child_process";
import { readFileSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, describe, expect, test } from "vitest";
import { hostPaths } from "../../node/config/host-paths.ts";
import { FileNotes } from "../../node/data/domains/disks/gate/file-notes.ts";
import { compareWithNote, NO_WRITES, type SeenNote } from "../../node/data/domains/disks/gate/same-file.ts";
import type { Cluster, ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine, environmentOf } from "../../testnet/harness/executable.ts";
import { isInstalled } from "../../testnet/harness/is-installed.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { QEMU_EXECUTABLE } from "../node/hypervisors/qemu/sector-guest.ts";
import {
  archiveOf,
  FACTS_FILE,
  type Facts,
  featuresOf,
  guestSha256,
  PASSPHRASE,
} from "../released/frozen-data.ts";
import { flipBit } from "../rot.ts";
import { expectUnharmed, sha256, sojourn, vbdPath } from "./hosts.ts";
import { startStoredCluster } from "./stored-cluster.ts";

const HAS_QEMU = QEMU_EXECUTABLE !== undefined && isInstalled("qemu-img");

describe.each(["0.2.0", "0.3.0", "0.4.0", "0.6.0"])("the data of %s", (version) => {
  const has = featuresOf(version);
  let cluster: Cluster;
  let alpha: ClusterHost;
  let beta: ClusterHost;
  let facts: Facts;

  const saved = (...names: string[]): string => join(cluster.folder, "saved", ...names);

  beforeAll(async () => {
    cluster = await startStoredCluster(archiveOf(version), {
      http: { listen: "127.0.0.1:0" },
      restart: { afterBootMs: 0 },
    });
    [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
    facts = JSON.parse(readFileSync(saved(FACTS_FILE), "utf8")) as Facts;
  });
  afterAll(() => cluster?.stop());

  async function type(host: ClusterHost, line: string): Promise<string> {
    const { code, stdout, stderr } = await sojourn(host, ...line.split(" "));
    expect(code, `${line}: ${stdout}${stderr}`).toBe(0);
    return stdout + stderr;
  }

  test("keeps its members, permissions, tokens and audit log", async () => {
    const members = await beta.call("members", {});
    expect(members.map(({ hostName }) => hostName).toSorted()).toEqual(["alpha", "beta", "gamma"]);
    expect(await type(alpha, "allow")).toMatch(/beta.*start/);
    expect(await type(alpha, "audit home")).toMatch(/create.*stop|stop.*create/s);
    const { url } = await alpha.call("page-link", {});
    const headers = { authorization: `Bearer ${facts.token}` };
    expect(await (await fetch(new URL("/api/v1/domains", url), { headers })).text()).toContain("visitor");
  });

  test("a VM that had moved starts with all its data, and returns to its old copy", async () => {
    await type(beta, "start visitor");
    expect(await beta.call("migrate", { domain: "visitor", to: "alpha" })).toMatchObject({ rung: "hashes" });
    await expectUnharmed(alpha, "visitor");
    const { problems, certificates } = await alpha.call("custody", { domain: "visitor" });
    expect([problems, certificates.length]).toEqual([[], 2]);
  });

  if (has.points) {
    test("its recovery points have the disks of their time", async () => {
      for (const point of [facts.db!.older, facts.db!.newer]) {
        await type(beta, `backup db --point ${point.name} --to ${saved(point.name)}`);
        expect(sha256(saved(point.name, "root.raw"))).toBe(point.sha256);
      }
    });

    test("its backup folder is restored and continued, and its replication goes on", async () => {
      const folder = saved("db");
      await type(alpha, `restore db --from ${folder} --as restored`);
      expect(sha256(await vbdPath(alpha, "restored"))).toBe(facts.db!.older.sha256);
      expect((await sojourn(alpha, "check", "--from", folder)).code).toBe(has.sums ? 0 : 1);

      await type(alpha, "start db");
      await expectUnharmed(alpha, "db");
      await type(alpha, "stop db");
      const last = sha256(await vbdPath(alpha, "db"));
      await until("the last point", async () => (await alpha.call("points", { domain: "db" }))[0]?.isLast);
      expect(sha256(await vbdPath(beta, "db"))).toBe(last);

      const said = await type(beta, `backup db --to ${folder}`);
      expect(said.includes("had no checksums yet")).toBe(!has.sums);
      expect(said).not.toContain("differed from the VM");
      expect(sha256(join(folder, "root.raw"))).toBe(last);
      await type(alpha, `check --from ${folder}`);
    });

    test("a check mends damage in its replica, and the older point is still there", async () => {
      await type(alpha, "check db");
      const [replica, { older }] = [await vbdPath(beta, "db"), facts.db!];
      const good = sha256(replica);
      flipBit(replica, 1 << 20);
      await type(alpha, "check db");
      expect(sha256(replica)).toBe(good);
      await type(beta, `backup db --point ${older.name} --to ${saved("again")}`);
      expect(sha256(saved("again", "root.raw"))).toBe(older.sha256);
    });

    test("its export is imported", async () => {
      await type(beta, `import ${saved("home.sojourn")}`);
      expect(sha256(await vbdPath(beta, "home"))).toBe(sha256(await vbdPath(alpha, "home")));
    });

    test.skipIf(!HAS_QEMU)(
      "a qcow2 image is whole, also in its backup and its encrypted export",
      async () => {
        const words = ["import", saved("image.sojourn"), "--encrypted", "--address", beta.socketPath];
        const [node = "", ...args] = commandLine(words);
        execFileSync(node, args, { input: `${PASSPHRASE}\n`, env: environmentOf() });
        await type(alpha, `restore image --from ${saved("image")} --as copy`);
        for (const [host, domain] of [
          [alpha, "image"],
          [alpha, "copy"],
          [beta, "image"],
        ] as const)
          expect(await guestSha256(await vbdPath(host, domain)), `${domain} on ${host.name}`).toBe(
            facts.image,
          );
        await type(alpha, "start image");
      },
    );

    test("VMs with failover run again with all their data, also the one whose host is lost", async () => {
      for (const [keeper, domain] of [
        [alpha, "web"],
        [beta, "mail"],
      ] as const) {
        const owner = await until(`${domain} runs`, async () => {
          for (const host of cluster.hosts) {
            const { hostName, state, restart } = await host.call("show", { domain });
            if (hostName === host.name && state === "running") return host;
            expect(restart?.voters.map((voter) => voter.hostName).toSorted()).toEqual([
              "alpha",
              "beta",
              "gamma",
            ]);
          }
          // Voters with copied folders elect nobody. The adoption is refused only while an old lease could last.
          const { code, stderr } = await sojourn(keeper, "recover", domain, "--adopt", "--reason", "copied");
          if (code !== 0) expect(stderr).toContain("DOMAIN_GUARDED");
          return code === 0 && keeper;
        });
        await expectUnharmed(owner, domain);
      }
    });
  }

  if (has.networks)
    test("its network is known", async () => {
      const [network] = await alpha.call("networks", {});
      expect(network).toMatchObject({ name: "lab", subnet: "10.77.0.0/24", isLimited: true });
      if (has.fixedAddresses) expect(await type(beta, "network list")).toMatch(/10\.77\.0\.5.*8080/);
    });

  if (has.labels)
    test("hosts and VMs keep their labels and rules", async () => {
      expect((await beta.call("label-host", { labels: {} })).labels).toEqual({ site: "a", rack: "beta" });
      expect(await alpha.call("show", { domain: "home" })).toMatchObject({
        labels: { tier: "front" },
        requires: { site: "a" },
        group: "shop",
      });
    });

  // The note names the path that the file had when the archive was made, so no daemon finds the file.
  if (has.fileNotes)
    test("the note of the operator's own file recognises its contents", async () => {
      const { id } = await beta.call("show", { domain: "own" });
      const notes = new FileNotes(hostPaths(alpha.dataDir), { warn: (text) => expect.fail(text) });
      const [note] = Object.values(notes.of(id).files) as SeenNote[];
      const history = { writes: NO_WRITES, identity: undefined };
      expect(await compareWithNote(saved("own.raw"), note!, history)).toMatchObject({ isAlike: true });
      writeFileSync(saved("other.raw"), Buffer.alloc(statSync(saved("own.raw")).size, 1));
      expect((await compareWithNote(saved("other.raw"), note!, history)).isAlike).toBeFalsy();
    });

  test("a VM that was off starts with all its data, and no daemon has found a damaged file", async () => {
    await type(alpha, "start home");
    await expectUnharmed(alpha, "home");
    for (const { logPath } of cluster.hosts)
      expect(readFileSync(logPath, "utf8")).not.toMatch(
        /^.*(cannot be read|is ignored|are damaged|is damaged).*$/m,
      );
  });
});
