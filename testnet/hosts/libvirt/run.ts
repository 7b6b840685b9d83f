/**
 * `npm run testnet -- libvirt`: a Linux that `virt-install` has made, with UEFI and a TPM, moves between two libvirt hosts while it works
 * and checks itself. See `--help` and testnet/README.md.
 */

import { Command, Option } from "commander";
import { integer } from "../../../node/cli/arguments.ts";
import { formatDuration } from "../../../node/cli/format.ts";
import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { complain } from "../../harness/complaints.ts";
import { median } from "../../harness/figures/statistics.ts";
import { guestParts } from "../qemu/qemu-cluster.ts";
import { breakAll, FAULT_NAMES, type FaultName, STEPS } from "./breaks.ts";
import { cloudThereAndBack, startCloudGuests } from "./cloud-guests.ts";
import { describeGuest } from "./guest-threads.ts";
import { RELEASE_CHOICES, type Releases, unpackLibvirt } from "./host-root.ts";
import { afterLoss, byVirsh, byVotes, type Say, thereAndBack, whileOff } from "./journeys.ts";
import { libvirtLacks } from "./libvirt-hosts.ts";
import { LibvirtStage, NAMES } from "./stage.ts";

type Options = {
  debian: Releases;
  hops: number;
  format: "raw" | "qcow2";
  cloud?: boolean;
  iothread?: boolean;
  besideVirsh?: boolean;
  off?: boolean;
  protect?: boolean;
  restart?: boolean;
  break?: (FaultName | "all")[];
  at?: FaultPoint[];
};

function parseOptions(): Options {
  return new Command("libvirt")
    .description("takes a VM of libvirt to another host and back, while it works")
    .addOption(new Option("--debian <release>", "of the hosts").choices(RELEASE_CHOICES).default("12"))
    .option("--hops <n>", "how often the running VM moves", integer({ min: 0, max: 10_000 }), 2)
    .addOption(
      new Option("--format <format>", "of its second disk").choices(["raw", "qcow2"]).default("qcow2"),
    )
    .option(
      "--cloud",
      "instead, move three guests of `virt-install --cloud-init` that share their base images",
    )
    .option("--iothread", "give its disks a thread of their own")
    .option("--beside-virsh", "first move it as often by `virsh migrate`, and compare the pauses")
    .addOption(
      new Option("--break <fault...>", "then once for each fault at each step: a kill, or a command of virsh")
        .choices([...FAULT_NAMES, "all"])
        // The witness would use the links that are cut.
        .conflicts("restart"),
    )
    .addOption(new Option("--at <step...>", "with --break: only at these steps").choices(STEPS))
    .option("--off", "then move it there and back while it is off")
    .option("--protect", "at last protect it, lose its host, and start the copy")
    .option(
      "--restart",
      "at last let it restart by itself: its daemon is killed, and the other host takes over",
    )
    .parse()
    .opts<Options>();
}

async function travel(stage: LibvirtStage, options: Options, say: Say): Promise<void> {
  await stage.verify().catch(async (error) => {
    // Sojourn does not have the domain yet, so this is a fault of the emulated machine.
    say(`the guest is booted again: ${messageOf(error)}`);
    for (const command of ["destroy", "start"]) await stage.virsh(stage.at, command);
    await stage.verify({ hasBooted: true });
  });
  say("the guest works");
  const theirs = options.besideVirsh ? await byVirsh(stage, options.hops, say) : undefined;
  await stage.takeOver();
  const ours = await thereAndBack(stage, options.hops, say);
  if (theirs !== undefined) {
    const [own, other] = [ours, theirs].map((pauses) => Math.round(median(pauses)));
    say(`median pause: ${own} ms, and ${other} ms by virsh migrate`);
  }
  const faults = FAULT_NAMES.filter((name) => options.break?.some((it) => it === name || it === "all"));
  await breakAll(stage, { faults, steps: options.at ?? STEPS }, say);
  if (options.off) await whileOff(stage, say);
  if (options.protect) await afterLoss(stage, say);
  if (options.restart) await byVotes(stage, say);
  await stage.halt();
}

async function main(): Promise<void> {
  const options = parseOptions();
  const startedAtMs = performance.now();
  const say: Say = (line) =>
    console.log(`${formatDuration(performance.now() - startedAtMs).padStart(9)}  ${line}`);
  const { image } = await guestParts(say);
  await unpackLibvirt(options.debian);
  const lack = libvirtLacks(options.debian);
  if (lack !== undefined) throw new Error(`this run needs ${lack}`);
  say(`two hosts with Debian ${options.debian} start`);
  const what = { name: "web", image, format: options.format, hasIothread: options.iothread === true };
  const stage = await LibvirtStage.start(options.debian, what, {
    hasLinks: options.break !== undefined,
    hasWitness: options.restart === true,
    ...(options.cloud && { startGuests: startCloudGuests }),
  });
  try {
    await (options.cloud ? cloudThereAndBack(stage, say) : travel(stage, options, say));
    say("All checks passed.");
  } catch (error) {
    await complain(stage.cluster);
    for (const host of NAMES)
      for (const line of describeGuest(stage.libvirt, host, stage.name)) console.error(`${host}: ${line}`);
    throw error;
  } finally {
    await stage.stop();
  }
}

try {
  await main();
} catch (error) {
  process.stderr.write(`libvirt: ${messageOf(error)}\n`);
  // This also ends hosts whose start has failed half way.
  process.exit(1);
}
