/** The faults that a seed draws. Each one ends by itself, and leaves all hosts up. */

import { createHash } from "node:crypto";
import { FAULT_POINTS } from "../../../node/errors/fault-points.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { pause, within } from "../../harness/waiting.ts";
import { DOMAIN, type Part, type Site } from "./site.ts";

export type Pick = <T>(choices: readonly T[]) => T;
/** `isHarmless`: the same guest has to work on afterwards. */
export type Fault = { name: string; isHarmless?: boolean; happen(): Promise<void> };

const SECONDS = [1, 10, 20, 60];
/** Not the fuse with the data process: only a watchdog, which resets the machine, ends the guest then. */
const PAUSED: readonly (readonly Part[])[] = [
  ...([["control"], ["data"], ["fuse"], ["guest"]] as const),
  ...([
    ["control", "data"],
    ["control", "fuse"],
    ["control", "guest"],
    ["data", "guest"],
    ["fuse", "guest"],
  ] as const),
];
/** Leaves out the points that are only reached with a guest agent, or by a restore. */
const POINTS = Object.keys(FAULT_POINTS).filter(
  (point) => !/^(?:source-point-frozen$|restore-|memory-)/.test(point),
);
const POINT_WITHIN_MS = 25_000;

export function picker(seed: number): Pick {
  let count = 0;
  return (choices) =>
    choices[createHash("sha256").update(`${seed} ${count++}`).digest().readUInt32LE() % choices.length]!;
}

export function drawFault(site: Site, pick: Pick): Fault {
  const others = site.hosts.filter((host) => host !== site.owner);
  const host = pick([site.owner, site.owner, site.owner, pick(others)]);
  const draw = pick([
    pauses,
    pauses,
    pauses,
    cuts,
    cuts,
    faultPoint,
    faultPoint,
    kill,
    power,
    fullDisk,
    update,
  ]);
  return draw({ site, pick, host, others, seconds: pick(SECONDS) });
}

type Drawn = { site: Site; pick: Pick; host: ClusterHost; others: readonly ClusterHost[]; seconds: number };

function signal(pids: readonly number[], name: NodeJS.Signals): void {
  for (const pid of pids) {
    try {
      process.kill(pid, name);
    } catch {
      // The fuse has ended this guest.
    }
  }
}

function pauses({ site, pick, host, seconds }: Drawn): Fault {
  const parts = pick(PAUSED);
  return {
    name: `SIGSTOP of ${parts.join(" and ")} on ${host.name} for ${seconds} s`,
    isHarmless: seconds === 1 || host !== site.owner || parts.join() === "fuse" || parts.join() === "guest",
    happen: async () => {
      const pids = parts.flatMap((part) => site.pidsOf(host, part));
      if (host === site.owner && pids.length !== parts.length)
        throw new Error(`${pids.length} such processes`);
      signal(pids, "SIGSTOP");
      await pause(seconds * 1000);
      signal(pids, "SIGCONT");
    },
  };
}

function cuts({ site, pick, host, others, seconds }: Drawn): Fault {
  const around = site.cutsAround(host);
  const other = pick(others.filter((each) => each !== host)).name;
  const [what, chosen] = pick([
    ["is cut off", around],
    ["sends in vain", around.filter(({ from }) => from === host.name)],
    ["hears nothing", around.filter(({ to }) => to === host.name)],
    [`loses its link to ${other}`, around.filter(({ from, to }) => from === other || to === other)],
  ] as const);
  return {
    name: `${host.name} ${what} for ${seconds} s`,
    isHarmless: seconds <= 10 || host !== site.owner,
    happen: async () => {
      site.namespaces.cut(chosen);
      await pause(seconds * 1000);
      site.namespaces.heal(chosen);
    },
  };
}

function faultPoint({ site, pick, others, seconds }: Drawn): Fault {
  const [point, source, target] = [pick(POINTS), site.owner, pick(others)];
  const armed = point.startsWith("destination-point-")
    ? others
    : [point.startsWith("destination") ? target : source];
  const isMigration = !point.includes("-point-") && point !== "restoring";
  return {
    name: `kill -9 at ${point}${isMigration ? `, from ${source.name} to ${target.name}` : ""}, down for ${seconds} s`,
    happen: async () => {
      if (point === "restoring") await source.restart({ SOJOURN_FAULT: point }).catch(() => undefined);
      else await Promise.all(armed.map((host) => host.call("arm-fault", { point, action: "kill" })));
      if (isMigration) {
        site.sightings.migrations++;
        source.call("migrate", { domain: DOMAIN, to: target.name }).catch(() => undefined);
      }
      const died = Promise.race(armed.map((host) => host.exited()));
      await within("the point", died, POINT_WITHIN_MS).then(
        () => pause(seconds * 1000),
        () => site.options.say("the point was not reached"),
      );
      // A new daemon has no fault that could fire later.
      await Promise.all(armed.map((host) => host.kill9().then(() => host.start())));
    },
  };
}

function kill({ site, pick, host, seconds }: Drawn): Fault {
  const part = pick(["control", "data", "fuse", "guest"] as const);
  return {
    name: `kill -9 of ${part} on ${host.name}${part === "control" ? `, down for ${seconds} s` : ""}`,
    isHarmless: part === "fuse" || host !== site.owner,
    happen: async () => {
      signal(site.pidsOf(host, part), "SIGKILL");
      if (part !== "control") return pause(1_000);
      await Promise.all([host.exited(), pause(seconds * 1000)]);
      await host.start();
    },
  };
}

function power({ site, host, seconds }: Drawn): Fault {
  return {
    name: `${host.name} has no power for ${seconds} s`,
    isHarmless: host !== site.owner,
    happen: async () => {
      await site.cutPower(host);
      await pause(seconds * 1000);
      await site.powerOn(host);
    },
  };
}

function fullDisk({ site, host, seconds }: Drawn): Fault {
  return {
    name: `the disk of ${host.name} is full for ${seconds} s`,
    isHarmless: true,
    happen: async () => {
      const free = site.fillDisk(host);
      await pause(seconds * 1000);
      free();
    },
  };
}

function update({ site }: Drawn): Fault {
  return {
    name: "the package is updated on all hosts",
    isHarmless: true,
    happen: async () => {
      const { owner } = site;
      const before = site.pidsOf(owner, "fuse").join();
      site.install();
      await owner.restart();
      if (site.pidsOf(owner, "fuse").join() !== before)
        throw new Error("the update has ended the fencing process");
      for (const host of site.hosts) if (host !== owner) await host.restart();
    },
  };
}
