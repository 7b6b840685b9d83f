/**
 * `npm run testnet -- xen --restart`: a domain restarts by itself, twice. First its host loses power. Then the next host's daemon and fuse
 * stand still together, so that only Xen's watchdog can end the guest.
 */

import type { DomainDetail } from "../../../node/contract/api.ts";
import type { Beats } from "../../harness/beats.ts";
import { pause, until } from "../../harness/waiting.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import { type Answer, insist } from "../nested-host.ts";
import { WITNESS, type XenCluster } from "./xen-cluster.ts";
import { consolesOf, DATA_DIR, type XenHost } from "./xen-host.ts";
import type { XenRun } from "./xen-run.ts";

/** An emulated host needs half a minute to start the fuse. */
const PATIENCE = 5;
const TIMEOUT_MS = 900_000;
/** An answer takes an emulated host seconds, which its points lack. */
const POLL_MS = 20_000;
/** The brackets keep the pattern from finding the shell that runs it. */
const HANG = "kill -STOP $(pgrep -f 'dist/node/[a-z-]*[.]js|[s]ojourn.* up --data-dir')";

const SEEN = `${DATA_DIR}/seen.img`;

type Scene = { cluster: XenCluster; run: XenRun; say(what: string): void };

export async function restarts(
  cluster: XenCluster,
  run: XenRun,
  { at, say }: { at: string; say(what: string): void },
): Promise<{ at: string; checks: Check[] }> {
  const scene = { cluster, run, say };
  const domain = run.guest.name;
  const first = cluster.host(at);
  const second = cluster.hosts.find((host) => host !== first)!;
  say(`${domain} is protected on ${second.name}`);
  await insist(say, () => first.call("protect", { domain, host: second.name, everyMs: 30_000 }));
  await insist(say, () => first.call("guard", { domain, witnesses: [WITNESS], patience: PATIENCE }));
  const ports = cluster.network.listenToPorts();
  const checks = await losePower(scene, first, second);
  await cluster.up(first);
  await freshPoint(scene, second);
  checks.push(...(await hang(scene, second, first)));
  checks.push(oneAtATime([...ports.values()]));
  await cluster.up(second);
  await freshPoint(scene, first);
  say(`${domain} migrates under its lease`);
  await second.must(`rm -f ${consolesOf(domain)}`);
  const { rung } = await first.call("migrate", { domain, to: second.name, options: { dropPoints: true } });
  const errors = await run.verify(second);
  checks.push(
    check("a migration under a lease", rung === "bitmaps" && errors === 0, `${rung}, ${errors} errors`),
  );
  await second.call("unguard", { domain });
  await second.call("unprotect", { domain });
  return { at: second.name, checks };
}

async function losePower(scene: Scene, lost: XenHost, next: XenHost): Promise<Check[]> {
  const { run, say } = scene;
  const written = await run.filesWritten(lost);
  await freshPoint(scene, lost);
  say(`the power of ${lost.name} is cut`);
  const [, checks] = await Promise.all([lost.cutPower(), takesOver(scene, next, "power cut")]);
  const writtenSince = await run.filesWritten(next, { isLast: true });
  const { versions, fsck } = await diskOn(scene, next);
  const found = versions - writtenSince;
  const detail = `it had written ${written} files before the last point, and found ${found}`;
  say(detail);
  // The guest writes again after a reboot.
  checks.push(check("power cut: e2fsck -fn", fsck.code === 0, fsck.output), ...(await run.reboot(next.name)));
  // The guest syncs a file's new name only with the next file.
  return [...checks, check("power cut: the last point", written > 0 && found >= written - 1, detail)];
}

async function hang(scene: Scene, lost: XenHost, next: XenHost): Promise<Check[]> {
  const { run, say } = scene;
  // A wall clock that jumps changes no lease.
  await lost.must("date -s '+2 hours'");
  const errors = await run.verify(lost);
  await lost.must("date -s '-2 hours'");
  const { state } = await lost.call("show", { domain: run.guest.name });
  say(`the daemon and the fencing process of ${lost.name} stand still`);
  const [{ resetMs }, checks] = await Promise.all([lost.resetBy(HANG), takesOver(scene, next, "watchdog")]);
  const seconds = `${(resetMs / 1000).toFixed(1)} s`;
  say(`the watchdog has reset ${lost.name} after ${seconds}`);
  return [
    check("a clock that jumps", state === "running" && errors === 0, `${state}, ${errors} errors`),
    check("watchdog: the reset comes within the voters' margin", resetMs < 8_500, seconds),
    ...checks,
  ];
}

async function takesOver(scene: Scene, host: XenHost, after: string): Promise<Check[]> {
  const { run, say } = scene;
  await host.must(`rm -f ${consolesOf(run.guest.name)}`);
  await shown(scene, host, ({ hostName, state }) => hostName === host.name && state === "running");
  say(`${host.name} has taken over`);
  await run.works(host);
  const errors = await run.verify(host);
  return [check(`${after}: the guest's verification`, errors === 0, `${errors} errors`)];
}

/** Waits until another host would take over, from a point that is taken after this call. */
async function freshPoint(scene: Scene, owner: XenHost): Promise<void> {
  const sinceMs = performance.now();
  scene.say(`${owner.name} sends a point`);
  await shown(scene, owner, ({ restart }) => {
    const isWhole = restart?.state === "ready" && restart.voters.every(({ answers }) => answers);
    return isWhole && restart.losesSeconds! + 10 < (performance.now() - sinceMs) / 1000;
  });
}

async function shown({ run }: Scene, host: XenHost, holds: (seen: DomainDetail) => boolean): Promise<void> {
  let seen: DomainDetail | undefined;
  const look = async (): Promise<true | undefined> => {
    await pause(POLL_MS);
    seen = await host.call("show", { domain: run.guest.name }).catch(() => undefined);
    return (seen !== undefined && holds(seen)) || undefined;
  };
  await until("show", look, { timeoutMs: TIMEOUT_MS }).catch((cause) => {
    throw new Error(`${host.name} goes on saying: ${JSON.stringify([seen?.restart, seen?.protection])}`, {
      cause,
    });
  });
}

/**
 * Checks the file system of a guest that does not write. `versions`: how often its files have been written, all together.
 * Each has its version in its head.
 */
async function diskOn({ run }: Scene, host: XenHost): Promise<{ versions: number; fsck: Answer }> {
  const { id } = await host.call("show", { domain: run.guest.name });
  const versions = await host.must(
    [
      "cd $(mktemp -d)",
      `dd if=$(ls /dev/mapper/sojourn-${id}-root*) of=${SEEN} bs=1M iflag=direct conv=sparse status=none`,
      `{ e2fsck -p -E journal_only ${SEEN}; debugfs -R 'rdump / .' ${SEEN}; } >/dev/null 2>&1`,
      "for file in f[0-9][0-9][0-9][0-9]; do od -An -tu4 -j8 -N4 $file; done",
      "rm -r $PWD",
    ].join("\n"),
  );
  const fsck = await host.run(`e2fsck -f -n ${SEEN} && rm ${SEEN}`);
  return { versions: versions.split("\n").reduce((sum, line) => sum + Number(line), 0), fsck };
}

/** The guest has had three lives, each behind another port of the switch. */
function oneAtATime(ports: readonly Beats[]): Check {
  const lives = ports.flatMap((port) => port.span() ?? []).toSorted((a, b) => a.firstMs - b.firstMs);
  const gaps = lives
    .slice(1)
    .map(({ firstMs }, index) => Math.round((firstMs - lives[index]!.lastMs) / 1000));
  const holds = gaps.length === 2 && gaps.every((seconds) => seconds > 1);
  return check("never two guests", holds, `silent for ${gaps.join(" s and ")} s`);
}
