/**
 * Breaks the networks of `NetworkLab` in a seeded order. Soon after each fault and each repair, a client must reach each
 * VM, or `status` must name it. `status` must never call a VM cut off that answers throughout.
 */

import { cpuAccountOf } from "../../harness/processes.ts";
import { pause, until } from "../../harness/waiting.ts";
import { Dice } from "../../labs/week/dice.ts";
import type { Figure } from "./moves.ts";
import { LAN_ROUTER, NetworkLab, TIED, VM_HOSTS, VM_NAMES, VMS, type Vm } from "./network-lab.ts";
import type { SiteCluster } from "./site-cluster.ts";

const SECONDS_MAX = 15;
/** A late result is still measured. */
const GIVE_UP_SECONDS = 45;
const LOOK_EVERY_MS = 500;
/** The daemons look more often for a while after a change, and collect their garbage. */
const REST_SECONDS = 40;
const IDLE_SECONDS = 30;
const IDLE_PERCENT_MAX = 1;

/** `only`: the kinds of faults to run; all by default. */
export type NetworkOptions = { seed: number; only?: readonly string[] };

/**
 * `mayCutOff`: no host could heal this fault, so a VM that `status` names is a right outcome. `watchSeconds`: how long
 * to wait for a false alarm.
 */
type Expected = { mayCutOff?: boolean; watchSeconds?: number };

type Play = {
  lab: NetworkLab;
  dice: Dice;
  places: Record<Vm, string>;
  judge(what: string, expected?: Expected): Promise<void>;
};

const FAULTS: Readonly<Record<string, (play: Play) => Promise<void>>> = {
  cable: async (play) => cutCables(play, [await exitOfWeb(play)], "down"),
  switch: async (play) => cutCables(play, [await exitOfWeb(play)], "nomaster"),
  lan: (play) => cutCables(play, TIED, play.dice.pick(["down", "nomaster"] as const)),
  router: async ({ lab, judge }) => {
    // The hosts know another machine of their LAN, as real ones do.
    for (const host of TIED) await lab.run(host, "ping -c1 -W5 10.1.0.99");
    lab.cluster.sites.ip("pc", [`address del ${LAN_ROUTER}/24 dev lan`]);
    await judge("the LAN's router is off", { watchSeconds: 12 });
    lab.cluster.sites.ip("pc", [`address add ${LAN_ROUTER}/24 dev lan`]);
    await judge("  it is back", { watchSeconds: 3 });
  },
  reload: async ({ lab, judge }) => {
    const script =
      "cd /sys/class/net; for port in $(ls | grep -E '^(sj|tap)'); do ip link set $port nomaster || true; done";
    await Promise.all(VM_HOSTS.map((host) => lab.run(host, script)));
    await judge("a reload takes the ports off all bridges");
  },
  bridge: async ({ lab, dice, places, judge }) => {
    const vm = dice.pick(VM_NAMES);
    await lab.run(places[vm], `ip link del ${VMS[vm].network}`);
    await judge(`the bridge of ${vm} is deleted on ${places[vm]}`);
  },
  rules: async ({ lab, judge }) => {
    await Promise.all(VM_HOSTS.map((host) => lab.run(host, "nft flush ruleset")));
    await judge("the firewall's rules are flushed");
  },
  relay: async (play) => {
    const hub = play.lab.cluster.host("hub");
    if (play.places.web !== "b1") await move(play, "web", "b1");
    await hub.restart();
    await play.judge("the relay's daemon has restarted");
    await hub.stop();
    await play.judge("the relay's daemon stops", { mayCutOff: true });
    await hub.start();
    await play.judge("  it is back");
  },
  move: async (play) => {
    for (const vm of VM_NAMES)
      await move(play, vm, play.dice.pick(VM_HOSTS.filter((host) => host !== play.places[vm])));
  },
  failover,
};

export async function networkRun(cluster: SiteCluster, { seed, only }: NetworkOptions): Promise<Figure[]> {
  const left = [...(only ?? Object.keys(FAULTS))];
  const unknown = left.find((kind) => !Object.hasOwn(FAULTS, kind));
  if (unknown !== undefined) throw new Error(`${unknown} is none of ${Object.keys(FAULTS).join(", ")}`);
  const lab = await NetworkLab.start(cluster);
  const figures: Figure[] = [];
  const judge: Play["judge"] = async (what, expected = {}) => {
    const figure = { what, limit: `at most ${SECONDS_MAX} s`, ...(await outcomeOf(lab, expected)) };
    process.stderr.write(`seed ${seed}: ${what}: ${figure.value}\n`);
    figures.push(figure);
  };
  const play: Play = { lab, dice: new Dice(`networks ${seed}`), places: { web: "b1", db: "b1" }, judge };
  while (left.length > 0) {
    await FAULTS[left.splice(play.dice.below(left.length), 1)[0]!]!(play);
    await settled(lab);
  }
  return [...figures, await idleFigure(cluster)];
}

async function cutCables(
  { lab, judge }: Play,
  hosts: readonly string[],
  how: "down" | "nomaster",
): Promise<void> {
  for (const host of hosts) lab.setCable(host, how);
  const what = how === "down" ? "no LAN cable" : "a dead switch port";
  await judge(`${what} at ${hosts.join(" and ")}`, { mayCutOff: hosts.length === TIED.length });
  for (const host of hosts) lab.setCable(host, "master lan up");
  // The hosts tie themselves again meanwhile, which must not cut a VM off either.
  await judge("  it is mended", { watchSeconds: 5 });
}

async function exitOfWeb({ lab, places }: Play): Promise<string> {
  if (TIED.includes(places.web)) return places.web;
  const networks = await lab.cluster.host(places.web).call("networks", {});
  const { links } = networks.find(({ name }) => name === VMS.web.network)!;
  return links.find(({ state, hostName }) => state === "up" && TIED.includes(hostName))!.hostName;
}

async function move({ lab, places, judge }: Play, vm: Vm, to: string): Promise<void> {
  await lab.cluster.host(places[vm]).call("migrate", { domain: vm, to });
  places[vm] = to;
  await judge(`${vm} has moved to ${to}`);
}

/** Cuts the power of the host of `web`. */
async function failover(play: Play): Promise<void> {
  const { lab, dice, places, judge } = play;
  const [{ cluster }, lost, domain] = [lab, places.web, "web" as const];
  const others = VM_HOSTS.filter((host) => host !== lost);
  if (places.db === lost) await move(play, "db", dice.pick(others));
  const [owner, heir] = [cluster.host(lost), cluster.host(dice.pick(others))];
  await owner.call("protect", { domain, host: heir.name, everyMs: 10_000 });
  await owner.call("guard", { domain, witnesses: ["hub"] });
  await until(
    "failover is ready",
    async () => (await owner.call("show", { domain })).restart?.state === "ready" || undefined,
  );
  await cluster.cutPower(lost);
  await judge(`${lost} loses power under web`, { mayCutOff: true });
  await lab.answers(domain);
  places.web = heir.name;
  await judge(`  web has failed over to ${heir.name}`);
  await cluster.powerOn(lost);
  await judge(`  ${lost} is back`, { watchSeconds: 5 });
  await cluster.formed();
  await heir.call("unguard", { domain });
  await heir.call("acknowledge", { domain });
}

/** Measures how long it takes until the client and `status` agree for good. */
async function outcomeOf(
  lab: NetworkLab,
  { mayCutOff = false, watchSeconds = 0 }: Expected,
): Promise<Pick<Figure, "value" | "holds">> {
  const beganMs = performance.now();
  const seconds = (): number => (performance.now() - beganMs) / 1000;
  const hosts = lab.cluster.hosts.filter(({ isUp }) => isUp).map(({ name }) => name);
  /** The VMs that have answered at every look, and were not called cut off at the first. */
  const unharmed = new Set(VM_NAMES);
  let rightSince: number | undefined;
  for (let isFirst = true; ; isFirst = false) {
    const looks = await Promise.all(VM_NAMES.map((vm) => lookAt(lab, vm, hosts)));
    for (const { vm, isReached, cutOff } of looks) {
      if (!isReached || (isFirst && cutOff !== undefined)) unharmed.delete(vm);
      if (unharmed.has(vm) && cutOff !== undefined) return { value: `false alarm: ${cutOff}`, holds: false };
    }
    const wrong = looks.find(({ isReached, cutOff, unaware }) =>
      isReached ? cutOff !== undefined : !mayCutOff || unaware.length > 0,
    );
    rightSince = wrong === undefined ? (rightSince ?? seconds()) : undefined;
    if (rightSince !== undefined && seconds() >= watchSeconds) {
      const how = looks.every(({ isReached }) => isReached) ? "reached" : "named";
      return { value: `${how} after ${rightSince.toFixed(1)} s`, holds: rightSince <= SECONDS_MAX };
    }
    if (seconds() > GIVE_UP_SECONDS) return { value: JSON.stringify(wrong), holds: false };
    await pause(LOOK_EVERY_MS);
  }
}

/** `cutOff`: what a host says, if one calls the VM cut off. `unaware`: the hosts that name no problem of the VM. */
type Look = { vm: Vm; isReached: boolean; cutOff: string | undefined; unaware: string[] };

async function lookAt(lab: NetworkLab, vm: Vm, hosts: readonly string[]): Promise<Look> {
  const isReached = await lab.reaches(vm);
  const alarms = await Promise.all(hosts.map((host) => lab.alarms(host, vm)));
  const cutOff = alarms.flat().find(({ code }) => code === "NETWORK_CUT_OFF")?.says;
  return { vm, isReached, cutOff, unaware: hosts.filter((_, index) => alarms[index]!.length === 0) };
}

/** Resolves when the last fault has left nothing behind, so that the next one is the only one. */
async function settled({ cluster }: NetworkLab): Promise<void> {
  await cluster.formed();
  for (const host of cluster.hosts)
    await until(`the networks are well on ${host.name}`, async () => {
      const networks = await host.call("networks", {});
      const isWell = networks.every(
        ({ hosts, links }) =>
          hosts.every(({ problem, fault }) => !problem && !fault) &&
          links.every(({ state }) => state !== "down"),
      );
      return isWell || undefined;
    });
}

/** Counts each daemon's two processes, with the programs that they run. */
async function idleFigure({ hosts }: SiteCluster): Promise<Figure> {
  const used = (): number[] =>
    hosts.map((host) =>
      host
        .pids()
        .flatMap((pid) => cpuAccountOf(pid) ?? [])
        .reduce((sum, { seconds, endedChildrenSeconds }) => sum + seconds + endedChildrenSeconds, 0),
    );
  await pause(REST_SECONDS * 1000);
  const before = used();
  await pause(IDLE_SECONDS * 1000);
  const percents = used().map((seconds, index) => (100 * (seconds - before[index]!)) / IDLE_SECONDS);
  return {
    what: `idle daemons: ${hosts.map(({ name }) => name).join(", ")}`,
    value: `${percents.map((percent) => percent.toFixed(1)).join(", ")} %`,
    limit: `under ${IDLE_PERCENT_MAX} % of a core`,
    holds: Math.max(...percents) < IDLE_PERCENT_MAX,
  };
}
