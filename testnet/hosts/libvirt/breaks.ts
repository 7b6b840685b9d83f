/**
 * `npm run testnet -- libvirt --break`: one migration for each fault at each named step. Afterwards one host alone has the domain, no two
 * guests have run at once, and the guest finds its disks and memory as it wrote them.
 */

import { rm } from "node:fs/promises";
import { FAULT_POINTS, type FaultPoint } from "../../../node/errors/fault-points.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { ClusterHost } from "../../harness/cluster.ts";
import { pause, until, within } from "../../harness/waiting.ts";
import { FaultLog } from "../../labs/faults/stage.ts";
import { IMAGES } from "./install.ts";
import type { Say } from "./journeys.ts";
import type { LibvirtStage } from "./stage.ts";

/** `host`: the one whose daemon waits at the step. `goOn` lets it go on. */
type Moment = { stage: LibvirtStage; host: ClusterHost; goOn(): Promise<unknown> };

type Fault = {
  /** May return what libvirt has answered. */
  happen(moment: Moment): Promise<string | undefined>;
  /** The steps at which it is tried, if not at all. */
  at?: readonly FaultPoint[];
  /** The command may end the guest, as a power cut does. */
  mayEnd?: boolean;
  /** QEMU may pause the guest, as it does with any domain whose disk is full. */
  mayPause?: boolean;
  /** libvirt has no hook against the command, so a second guest may run until the daemon has ended it. */
  mayRunTwice?: boolean;
  /**
   * The received guest ends while the handover is on its way. The source then keeps its guest frozen until `recover`
   * (PROTOCOL.md §6.5). "maybe": the guest ends a moment after the command has returned, so that is a race.
   */
  needsRecover?: "maybe" | "always";
  /** Runs after the last step, and returns what it has shown. */
  afterwards?(stage: LibvirtStage): Promise<string>;
};

/** The steps of a running domain's migration that nothing else has to prepare. */
export const STEPS = (Object.keys(FAULT_POINTS) as FaultPoint[]).filter(
  (point) => /^(?:source|destination)-/.test(point) && !/-point-|reconciling|superseding/.test(point),
);
const OUTAGE_MS = 2_000;
const TWICE_MS_MAX = 5_000;

const FAULTS = {
  disk: {
    at: ["destination-receiving", "destination-prepared", "destination-postcopy"],
    mayPause: true,
    async happen({ stage, host, goOn }) {
      const filler = `${IMAGES}/filler`;
      await stage.libvirt.run(host.name, "sh", "-c", `cat /dev/zero >${filler} || true`);
      await goOn();
      await pause(2 * OUTAGE_MS);
      await rm(stage.libvirt.path(host.name, filler));
      return undefined;
    },
  },
  daemon: {
    async happen({ host }) {
      await host.kill9();
      await host.start();
      return undefined;
    },
  },
  libvirtd: {
    async happen({ stage, host, goOn }) {
      await stage.libvirt.killLibvirt(host.name);
      await goOn();
      await pause(OUTAGE_MS);
      await stage.libvirt.startLibvirt(host.name);
      stage.watch.listen(host.name);
      return undefined;
    },
  },
  link: {
    async happen({ stage, goOn }) {
      await stage.cluster.breakLink("A", "B", "cut");
      await goOn();
      await pause(OUTAGE_MS);
      await stage.cluster.breakLink("A", "B", "heal");
      return undefined;
    },
  },
  start: { happen: (moment) => typed(moment, "start") },
  resume: {
    happen: (moment) => typed(moment, "resume"),
    mayEnd: true,
    mayRunTwice: true,
    needsRecover: "maybe",
  },
  "resume-received": {
    at: ["source-before-handover-persist", "source-after-handover-persist"],
    needsRecover: "always",
    async happen(moment) {
      const { stage } = moment;
      const said = await typed({ ...moment, host: stage.other }, "resume");
      await until("the received guest has ended", async () => {
        const state = await stage.virsh(stage.other, "domstate").catch(() => "none");
        return state === "none" || state === "shut off";
      });
      return said;
    },
  },
  destroy: { happen: (moment) => typed(moment, "destroy"), mayEnd: true },
  undefine: { happen: (moment) => typed(moment, "undefine", "--keep-nvram"), afterwards: startUndefined },
  managedsave: { happen: (moment) => typed(moment, "managedsave"), mayEnd: true },
  migrate: {
    happen: (moment) => {
      const { hosts, libvirt } = moment.stage;
      const to = libvirt.uri(hosts.find((host) => host !== moment.host)!.name);
      return typed(moment, "migrate", "--live", "--p2p", "--unsafe", "--desturi", to);
    },
  },
} satisfies Record<string, Fault>;

export type FaultName = keyof typeof FAULTS;
export const FAULT_NAMES = Object.keys(FAULTS) as FaultName[];

/** Throws at the first fault after which something does not hold. */
export async function breakAll(
  stage: LibvirtStage,
  { faults, steps }: { faults: readonly FaultName[]; steps: readonly FaultPoint[] },
  say: Say,
): Promise<void> {
  for (const name of faults) {
    const fault: Fault = FAULTS[name];
    for (const step of steps.filter((each) => fault.at?.includes(each) ?? true)) {
      const outcome = await breakOne(stage, fault, step).catch((cause) => {
        throw new Error(`${name} at ${step}: ${messageOf(cause)}`, { cause });
      });
      say(`${name} at ${step}: ${outcome}`);
    }
    if (fault.afterwards !== undefined) say(`after ${name}: ${await fault.afterwards(stage)}`);
  }
}

async function breakOne(stage: LibvirtStage, fault: Fault, point: FaultPoint): Promise<string> {
  const [from, to] = [stage.at, stage.other];
  const host = point.startsWith("source") ? from : to;
  const goOn = (): Promise<unknown> => host.call("arm-fault", { point, action: "release" });
  await stage.cluster.formed();
  await host.call("arm-fault", { point, action: "stall:600000" });
  const log = new FaultLog(host);
  stage.watch.begin(from.name);
  const migration = from.call("migrate", { domain: stage.name, to: to.name });
  const ended = migration.then(() => "", messageOf);
  // A migration has no post-copy if the guest has written nothing just before its freeze.
  const early = await Promise.race([log.fired(point).then(() => undefined, messageOf), ended]);
  if (early !== undefined && early !== "") throw new Error(early);
  const said = early === undefined ? await fault.happen({ stage, host, goOn }) : "the step did not come";
  await goOn();
  const isRecovered = fault.needsRecover !== undefined && (await recoverIfUndecided(stage, migration));
  if (fault.needsRecover === "always" && !isRecovered) throw new Error("the migration was not undecided");
  const state = await stage.settled();
  if (isRecovered && (state !== "running" || stage.at !== from))
    throw new Error(`after \`recover\` the guest is ${state} on ${stage.at.name}`);
  const { twiceMs } = stage.watch.look();
  if (twiceMs > (fault.mayRunTwice ? TWICE_MS_MAX : 0)) throw new Error(`two guests ran for ${twiceMs} ms`);
  const isPaused = state === "paused";
  if (isPaused && !fault.mayPause) throw new Error(`the guest is paused on ${stage.at.name}`);
  if (isPaused) await stage.virsh(stage.at, "resume");
  const isOff = state === "shut off";
  if (isOff && !fault.mayEnd) throw new Error(`the guest has ended on ${stage.at.name}`);
  if (isOff) await stage.sojourn(stage.at, "start", stage.name);
  await stage.verify({ hasBooted: isOff });
  const where = stage.at === to ? "moved" : "stayed";
  return [
    where,
    isRecovered && "after `recover`",
    isOff && "and was started again",
    isPaused && "and was resumed",
    twiceMs > 0 && `(two ran for ${Math.ceil(twiceMs)} ms)`,
    said && `(${said})`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Types `recover` on the source if `migrate` has asked for it. Returns whether it has. */
async function recoverIfUndecided(stage: LibvirtStage, migration: Promise<unknown>): Promise<boolean> {
  const failure = migration.then(
    () => undefined,
    ({ code }: { code?: string }) => code,
  );
  if ((await within("the migration ends", failure)) !== "MIGRATION_UNDECIDED") return false;
  await stage.sojourn(stage.at, "recover", stage.name);
  return true;
}

/** libvirt forgets a VM without a definition when its guest ends. `sojourn start` must refuse, and its remedy lead out. */
async function startUndefined(stage: LibvirtStage): Promise<string> {
  const { at, name } = stage;
  const isDefined = async (): Promise<boolean> =>
    /^Persistent:\s+yes$/m.test(await stage.virsh(at, "dominfo"));
  // The last step's `undefine` was refused if it came before the daemon had defined the VM.
  if (await isDefined()) await stage.virsh(at, "undefine", "--keep-nvram");
  await stage.virsh(at, "destroy");
  await until("the daemon knows that the guest has ended", async () =>
    (await at.call("show", { domain: name })).state === "running" ? undefined : true,
  );
  const said = await stage.sojourn(at, "start", name).catch(messageOf);
  const file = /virsh define ([^`\s]+)/.exec(said)?.[1];
  if (file === undefined) throw new Error(`\`start\` has not refused a VM that virsh has undefined: ${said}`);
  await stage.libvirt.virsh(at.name, "define", file);
  await stage.sojourn(at, "start", name);
  await stage.settled();
  await stage.verify({ hasBooted: true });
  return "the guest has ended, `start` has refused, and its remedy has led out";
}

async function typed({ stage, host }: Moment, command: string, ...more: readonly string[]): Promise<string> {
  return stage.virsh(host, command, ...more).then(
    () => "libvirt has done it",
    ({ stderr }: { stderr: string }) => stderr.trim().split("\n").at(-1)!.slice(0, 100),
  );
}
