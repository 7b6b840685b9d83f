/**
 * `npm run testnet -- backups`: a schedule runs for 60 nights, while its VM moves, hosts die, and the folder fills up or is not
 * mounted. After each night the folder has exactly the states that `--keep` promises, each as the lab has written it.
 */

import { deepStrictEqual, match, ok } from "node:assert";
import { spawnSync } from "node:child_process";
import { readdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { Command } from "commander";
import { reportOn } from "../../../node/archive/backup/folder-report.ts";
import { openFolder } from "../../../node/archive/backup/folder-source.ts";
import { integer } from "../../../node/cli/arguments.ts";
import { contentsOf } from "../../../node/formats/backup/image-blocks.ts";
import { closing } from "../../../node/system/closing.ts";
import { DAY_MS } from "../../../protocol/backup-schedule.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { complain } from "../../harness/complaints.ts";
import { commandLine } from "../../harness/executable.ts";
import { pause, until } from "../../harness/waiting.ts";
import { Dice } from "../week/dice.ts";
import { Site, VM } from "./site.ts";

const KEEP = { days: 7, weeks: 4, months: 2 };
const AT_MS = 2 * 3_600_000;
const KILL_WITHIN_MS = 600;
const EVENTS = ["quiet", "quiet", "quiet", "move", "move", "kill", "missed", "full", "unmounted"] as const;
type Event = (typeof EVENTS)[number] | "failover";

const dayOf = (time: number | string): string => new Date(time).toISOString().slice(0, 10);

class Nights {
  readonly #site: Site;
  readonly #dice: Dice;
  readonly #folder: string;
  /** The VM's disk in each night that has a good backup, by its day, oldest first. */
  readonly #truth = new Map<string, Buffer>();

  constructor(site: Site, dice: Dice) {
    this.#site = site;
    this.#dice = dice;
    this.#folder = join(site.backups, VM);
  }

  async schedule(): Promise<void> {
    for (const host of this.#site.cluster.hosts)
      await host.call("allow-folder", { folder: this.#site.backups });
    const keep = `${KEEP.days}d,${KEEP.weeks}w,${KEEP.months}m`;
    await this.#site.owner.call("schedule-backup", {
      domain: VM,
      folder: this.#folder,
      everyMs: DAY_MS,
      at: "02:00",
      keep,
    });
  }

  async pass(midnightMs: number, event: Event): Promise<void> {
    const site = this.#site;
    await site.write(this.#dice);
    if (event === "missed") return;
    if (event === "move") await this.#move();
    if (event === "failover") await this.#failOver();
    const ballast = join(site.backups, "ballast");
    if (event === "full") spawnSync("dd", ["if=/dev/zero", `of=${ballast}`, "bs=4k"]);
    if (event === "unmounted") site.unmount();

    site.setClock(midnightMs + AT_MS);
    await this.#wake();
    if (event === "kill") {
      await pause(this.#dice.below(KILL_WITHIN_MS));
      await site.owner.kill9();
      await site.owner.start();
    }
    if (event === "full" || event === "unmounted") {
      match(await this.#untilFailure(midnightMs), event === "full" ? /disk is full/ : /is not mounted/);
      if (event === "full") rmSync(ballast);
      else {
        deepStrictEqual(readdirSync(site.backups), [], "nothing is written below the mount point");
        site.mount();
      }
      await this.#checkStates();
      await this.#wake();
    }
    await until("the night's backup", async () => {
      const { backupSchedule, backup } = await site.owner.call("show", { domain: VM });
      const isNextTomorrow = Date.parse(backupSchedule!.nextAt) === midnightMs + DAY_MS + AT_MS;
      return isNextTomorrow && backup?.failure === undefined;
    });
    this.#truth.set(dayOf(midnightMs), Buffer.from(site.disk));
    await this.#checkStates();
  }

  /** Restores each state with the real command, as a new VM. */
  async restoreAll(): Promise<void> {
    const { owner } = this.#site;
    for (const day of promisedOf([...this.#truth.keys()])) {
      const name = `of-${day}`;
      const words = ["restore", VM, "--from", this.#folder, "--point", day, "--as", name, "--yes"];
      const [program = "", ...args] = commandLine([...words, "--address", owner.socketPath]);
      const { status, stderr } = spawnSync(program, args, {
        env: { ...process.env, TZ: "UTC" },
        encoding: "utf8",
      });
      ok(status === 0, stderr);
      const { vbdFiles } = await owner.call("show", { domain: name });
      ok(readFileSync(vbdFiles![0]!.path).equals(this.#truth.get(day)!), `${name} has the disk of that day`);
    }
  }

  /** A change of a schedule makes its host look at once, which saves waiting for that. */
  async #wake(): Promise<void> {
    await this.#site.owner.call("schedule-backup", { domain: VM });
  }

  #untilFailure(sinceMs: number): Promise<string> {
    return until("status reports the failure", async () => {
      const { wants } = await this.#site.owner.call("status", {});
      return wants.find(({ code, says }) => code === "BACKUP_FAILED" && says.includes(dayOf(sinceMs)))?.says;
    });
  }

  async #move(): Promise<void> {
    const to = this.#dice.pick(this.#site.others);
    await this.#site.owner.call("migrate", { domain: VM, to: to.name });
    this.#site.owner = to;
  }

  async #failOver(): Promise<void> {
    const site = this.#site;
    const [lost, heir] = [site.owner, site.others[0]!];
    await lost.call("protect", { domain: VM, host: heir.name, everyMs: 10_000 });
    await lost.call("guard", { domain: VM });
    await until(
      "a host would take over",
      async () => (await lost.call("show", { domain: VM })).restart?.state === "ready",
    );
    await lost.kill9();
    await until("the failover", async () => {
      const { host, state } = await heir.call("show", { domain: VM });
      return host === heir.hostId && state === "running";
    });
    site.owner = heir;
    await lost.start();
    await site.cluster.formed();
    await until("the end of the replication", () =>
      heir.call("unprotect", { domain: VM }).catch(() => undefined),
    );
  }

  async #checkStates(): Promise<void> {
    const { damage, history, point, takenAt } = await reportOn(this.#folder);
    deepStrictEqual(damage, []);
    const states = [...(history?.states ?? []), { point: point!, takenAt: takenAt! }];
    // A night whose run was killed after its merge has a second state, and the first of all stays for a while.
    const days = [...new Set(states.map((state) => dayOf(state.takenAt)))];
    deepStrictEqual(days, promisedOf([...this.#truth.keys()]));
    const [listed] = await this.#site.others[0]!.call("backups", { domain: VM });
    deepStrictEqual(listed?.states, states, "another host lists the states");
    for (const state of states) {
      const disk = await closing(async (later) => {
        const [store] = (await openFolder(this.#folder, later, state)).stores;
        return contentsOf(store!, { offset: 0, length: store!.sizeBytes });
      });
      ok(
        disk.equals(this.#truth.get(dayOf(state.takenAt))!),
        `the state of ${state.takenAt} is as the VM was`,
      );
    }
  }
}

/** Returns the days that the rule keeps. It shares no code with the product. */
function promisedOf(days: readonly string[]): string[] {
  const sundayAfter = (day: string): string =>
    dayOf(Date.parse(day) + ((7 - new Date(day).getUTCDay()) % 7) * DAY_MS);
  const rules: [number, (day: string) => string][] = [
    [KEEP.days, (day) => day],
    [KEEP.weeks, sundayAfter],
    [KEEP.months, (day) => day.slice(0, 7)],
  ];
  const kept = rules.flatMap(([count, periodOf]) => {
    const lasts = [...new Map(days.map((day) => [periodOf(day), day])).values()];
    return lasts.length < count ? [days[0], ...lasts] : lasts.slice(-count);
  });
  return days.filter((day) => kept.includes(day));
}

async function main(): Promise<void> {
  const { nights: count, seed } = new Command("backups")
    .description("runs a schedule of backups for many nights, with faults")
    .option("--nights <n>", "how many", integer({ min: 4 }), 60)
    .option("--seed <n>", "chooses what happens in each night", integer({ min: 0 }), 1)
    .parse()
    .opts<{ nights: number; seed: number }>();
  const [site, dice] = [await Site.start(), new Dice(`backups ${seed}`)];
  try {
    const nights = new Nights(site, dice);
    const todayMs = Date.parse(dayOf(Date.now()));
    site.setClock(todayMs + DAY_MS + AT_MS + AT_MS);
    await nights.schedule();
    for (let night = 0; night < count; night++) {
      const midnightMs = todayMs + (2 + night) * DAY_MS;
      const fixed: Record<number, Event> = { 0: "quiet", [count >> 1]: "failover" };
      const event = fixed[night] ?? dice.pick(EVENTS);
      console.log(`${dayOf(midnightMs)}  ${event}`);
      await nights.pass(midnightMs, event);
    }
    await nights.restoreAll();
    console.log("All checks passed.");
  } catch (error) {
    await complain(site.cluster);
    throw error;
  } finally {
    await site.stop();
  }
}

try {
  await main();
} catch (error) {
  process.stderr.write(`backups: ${messageOf(error)}\n`);
  process.exit(1);
}
