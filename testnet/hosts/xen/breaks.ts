/**
 * Breaks migrations between Xen hosts on purpose while the guest works: kills daemons and xl processes, cuts the link
 * before and after the handover, and resumes a domain by hand that waits for its handover.
 */

import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import { pause } from "../../harness/waiting.ts";
import { untilOnHost } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import { DAEMON_LOG, type XenCluster } from "./xen-cluster.ts";
import type { XenHost } from "./xen-host.ts";

export type BreakStage = {
  cluster: XenCluster;
  domain: string;
  source: XenHost;
  destination: XenHost;
  /** Starts the migration. Resolves when it has ended, with or without success. */
  migrate(): Promise<void>;
  say(what: string): void;
};

export type Break = {
  what: string;
  /** Where the domain must run in the end. */
  ends: "source" | "destination";
  run(stage: BreakStage): Promise<void>;
};

/** An emulated host needs ten minutes for a migration when its machine does other things, too. */
const REACHED_MS = 30 * 60_000;
const OUTAGE_MS = 20_000;
/**
 * Stops the migration at a fault point for half an hour, longer than any case needs. The action `release` ends the
 * stop.
 */
const STALL = "stall:1800000";

export const BREAKS: Readonly<Record<string, Break>> = {
  "receiver-killed": {
    what: "xl migrate-receive is killed in the midst of the stream",
    ends: "source",
    run: (stage) => killXl(stage, { host: stage.destination, pattern: "xl migrate-receive" }),
  },
  "sender-killed": {
    what: "xl migrate is killed in the midst of the stream",
    ends: "source",
    run: (stage) => killXl(stage, { host: stage.source, pattern: "xl migrate -s" }),
  },
  "sender-killed-suspended": {
    what: "xl migrate is killed when it has suspended its VM",
    ends: "source",
    run: killXlOfSuspended,
  },
  "source-daemon-frozen": daemonKilled("source-frozen", "source"),
  "source-daemon-before-go": daemonKilled("source-before-handover-persist", "source"),
  "source-daemon-after-go": daemonKilled("source-after-handover-persist", "destination"),
  "destination-daemon-ready": daemonKilled("destination-after-prepared-persist", "destination"),
  "destination-daemon-go": daemonKilled("destination-handover-received", "destination"),
  "destination-daemon-owner": daemonKilled("destination-owner-persisted", "destination"),
  "link-before-go": linkCut("source-before-handover-persist"),
  "link-after-go": linkCut("source-after-handover-persist"),
  "destination-memory": {
    what: "the destination has no memory for the VM",
    ends: "source",
    run: withoutMemory,
  },
  "destination-hotplug": {
    what: "the destination's hotplug script fails",
    ends: "source",
    run: withoutHotplug,
  },
  "orphan-unpaused": {
    what: "what waits at the destination is unpaused by hand before it is handed over",
    ends: "destination",
    run: unpauseByHand,
  },
  "orphan-cancelled": {
    what: "what waits at the destination is unpaused by hand, and the migration is cancelled",
    ends: "source",
    run: cancelUnpaused,
  },
};

function daemonKilled(point: FaultPoint, ends: Break["ends"]): Break {
  const side = point.startsWith("source") ? "source" : "destination";
  return {
    what: `the ${side}'s daemon is killed at ${point}`,
    ends,
    async run(stage) {
      const victim = stage[side];
      await victim.call("arm-fault", { point, action: "kill" });
      void stage.migrate();
      await reached(
        `the daemon of ${victim.name} dies at ${point}`,
        async () => !(await stage.cluster.isUp(victim)),
      );
      stage.say(`the daemon of ${victim.name} is dead, and is started again`);
      await stage.cluster.up(victim);
    },
  };
}

/** Makes a case in which the link is cut for OUTAGE_MS while the source waits at `point`. */
function linkCut(point: FaultPoint): Break {
  return {
    what: `the link is lost for ${OUTAGE_MS / 1000} s at ${point}`,
    ends: "destination",
    async run({ cluster, source, migrate, say }) {
      await stallAt(source, point, migrate);
      say("the link is cut");
      cluster.network.cut();
      await source.call("arm-fault", { point, action: "release" });
      await pause(OUTAGE_MS);
      say("the link is back");
      cluster.network.mend();
    },
  };
}

async function killXl(
  stage: BreakStage,
  { host, pattern }: { host: XenHost; pattern: string },
): Promise<void> {
  void stage.migrate();
  await reached(
    `${pattern} runs on ${host.name}`,
    async () => (await host.run(`pgrep -f '^[^ ]*${pattern}'`)).code === 0,
  );
  // Wait a fixed time until xl has begun to send the memory, which takes minutes.
  await pause(OUTAGE_MS);
  await host.must(`pkill -KILL -f '^[^ ]*${pattern}'`);
}

async function killXlOfSuspended({ domain, source, migrate }: BreakStage): Promise<void> {
  void migrate();
  // Wait for the suspended domain in a script on the host itself. Checks from this machine would come too late: soon
  // after the domain is suspended, all of the memory is sent, and xl ends anyway.
  const isSuspended = `xl list ${domain} | grep -q -- '---ss-'`;
  // A watch fires once when it is set, and then when a domain shuts down or is suspended.
  const change = "xenstore-watch -n 2 @releaseDomain >/dev/null";
  await source.must(`until ${isSuspended}; do ${change}; done; pkill -KILL -f '^[^ ]*xl migrate -s'`);
}

async function unpauseByHand({ domain, source, destination, migrate, say }: BreakStage): Promise<void> {
  const point = "source-before-handover-persist";
  await stallAt(source, point, migrate);
  say("xl unpause by hand");
  await destination.must(`xl unpause ${domain}--incoming`);
  await pause(OUTAGE_MS);
  await source.call("arm-fault", { point, action: "release" });
}

async function cancelUnpaused({ domain, source, destination, migrate, say }: BreakStage): Promise<void> {
  // At this point the source waits for the destination's answer, and can still take the domain back.
  const point = "destination-before-prepared-persist";
  await stallAt(destination, point, migrate);
  const isWhole = "test -e /var/lib/sojourn/run/*/whole";
  await reached(
    `${destination.name} has all of the VM`,
    async () => (await destination.run(isWhole)).code === 0,
  );
  say("xl unpause by hand");
  await destination.must(`xl unpause ${domain}--incoming`);
  await pause(OUTAGE_MS);
  const cancelled = source.call("cancel", { domain });
  await destination.call("arm-fault", { point, action: "release" });
  await cancelled;
}

/** Fills almost all free memory at the destination with another domain, which is created but never runs. */
async function withoutMemory({ destination, migrate }: BreakStage): Promise<void> {
  const free = Number(await destination.must("xl info free_memory"));
  const config = ['name = "ballast"', 'type = "pvh"', 'kernel = "/lab/vmlinuz"', `memory = ${free - 24}`];
  await destination.must(writeLines("/tmp/ballast.cfg", config));
  await destination.must("xl create -p /tmp/ballast.cfg");
  await migrate();
  await destination.must("xl destroy ballast");
}

/** Takes away what the block script needs: `xenstore-ls` for its short way, and Xen's functions for its long one. */
async function withoutHotplug({ destination, migrate }: BreakStage): Promise<void> {
  const needed =
    `/etc/xen/scripts/block-common.sh ${await destination.must("command -v xenstore-ls")}`.trim();
  await destination.must(`for file in ${needed}; do mv $file $file.away; done`);
  await migrate();
  await destination.must(`for file in ${needed}; do mv $file.away $file; done`);
}

async function stallAt(host: XenHost, point: FaultPoint, migrate: () => Promise<void>): Promise<void> {
  const times = async (): Promise<number> =>
    Number((await host.run(`grep -c "fault point fires" ${DAEMON_LOG}`)).output);
  const before = await times();
  await host.call("arm-fault", { point, action: STALL });
  void migrate();
  await reached(`${host.name} reaches ${point}`, async () => (await times()) > before);
}

async function reached(what: string, look: () => Promise<boolean>): Promise<void> {
  await untilOnHost(what, look, { timeoutMs: REACHED_MS });
}
