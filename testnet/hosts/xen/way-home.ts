/**
 * Checks what `maintain` reads to bring a guest back to its logical volumes after a reboot. Call these functions before
 * the run. Each returns the function that checks its result.
 */

import { randomUUID } from "node:crypto";
import { dirname } from "node:path";
import type { HopReport } from "../../../node/contract/api.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type Check, check } from "../../labs/tour/checks.ts";
import { untilOnHost } from "../nested-host.ts";
import { writeLines } from "./shell.ts";
import type { Trip } from "./trip.ts";
import { DATA_DIR } from "./xen-host.ts";

export type Verdict = () => Promise<Check[]>;

const READS_MAX = { ofChanged: 1.1, moreBytes: 16 << 20 };
const READS_LOG = "/var/log/reads.log";
const HOOKS = ["pre-migrate", "post-migrate"].map((name) => `${DATA_DIR}/hooks/${name}`);
const WRITER = "/usr/local/bin/write-copy";
const WRITER_LOG = "/var/log/write-copy.log";
const DROP_IN = "/etc/systemd/system/sojourn.service.d/write-copy.conf";
/** Far behind the guest's few files, so that only a comparison finds it. */
const FOREIGN_BLOCK = 4900;

/**
 * The source's kernel counts its reads during the migration. The home's kernel cannot tell them from those of the check,
 * which begins in pre-copy. So the home counts with what it has compared, and its other reads are only reported.
 */
export async function expectOnlyChanges(trip: Trip): Promise<Verdict> {
  const { name, home, away, say } = trip;
  const { id } = await home.call("show", { domain: name });
  const hook = [
    "#!/bin/sh",
    `grep -q ${id} || exit 0`,
    `${printBytesRead(`sojourn-${id}-*`)} >>${READS_LOG}`,
  ];
  for (const path of HOOKS) await away.must(`${writeLines(path, hook)} && chmod +x ${path}`);
  await away.must(`: >${READS_LOG}`);
  return async () => {
    const [before, after] = await untilOnHost("both hooks have run", async () => {
      const counts = (await away.must(`tail -n 2 ${READS_LOG}`)).match(/\d+/g);
      return counts?.length === 2 && counts.map(Number);
    });
    await away.must(`rm ${HOOKS.join(" ")}`);
    const { rung, reason, blocksChanged, comparedBytes = 0 } = await wayHomeOf(trip);
    const readBytes = after! - before! + comparedBytes;
    const limit = READS_MAX.ofChanged * blocksChanged * BLOCK_SIZE_BYTES + READS_MAX.moreBytes;
    const sinceBoot = Number(await home.must(printBytesRead(`${name}-*`)));
    say(`${name}: ${home.name} has read ${sinceBoot} bytes since its boot, with the check and the guest`);
    return [
      check(`${name}: LVM proves that its volumes are unchanged`, rung === "bitmaps", `${rung}: ${reason}`),
      check(
        `${name}: its way home reads only the changes`,
        readBytes < limit,
        `${readBytes} bytes for ${blocksChanged} blocks`,
      ),
    ];
  };
}

/** After the boot and before the daemon, a script writes to the guest's old volume, and leaves no trace but LVM's. */
export async function expectComparison(trip: Trip): Promise<Verdict> {
  const { name, home } = trip;
  const volume = `/dev/vg0/${name}-root`;
  const mark = randomUUID();
  const writer = [
    `until [ -b ${volume} ]; do sleep 1; done`,
    // A restart of the daemon leaves the volume writable.
    `[ "$(blockdev --getro ${volume})" = 1 ] || exit 0`,
    `lvchange --permission rw ${volume}`,
    `echo ${mark} | dd of=${volume} bs=${BLOCK_SIZE_BYTES} seek=${FOREIGN_BLOCK} conv=fsync`,
    `lvchange --permission r ${volume}`,
    "udevadm settle",
    // This resets the kernel's write counter.
    `lvchange --activate n ${volume}`,
    `lvchange --activate y ${volume}`,
    `echo ${mark} >${WRITER_LOG}`,
  ];
  const unit = ["[Service]", `ExecStartPre=-/bin/sh -e ${WRITER}`, "TimeoutStartSec=15min"];
  await home.must(
    `${writeLines(WRITER, writer)} && mkdir -p ${dirname(DROP_IN)} && ${writeLines(DROP_IN, unit)}`,
  );
  return async () => {
    await home.must(`rm ${DROP_IN} && systemctl daemon-reload`);
    const { output: logged } = await home.run(`cat ${WRITER_LOG}`);
    const { rung, reason } = await wayHomeOf(trip);
    const block = await home.must(
      `dd if=${volume} bs=${BLOCK_SIZE_BYTES} skip=${FOREIGN_BLOCK} count=1 iflag=direct status=none`,
    );
    return [
      check(`${name}: its read-only volume was made writable and written`, logged.includes(mark), logged),
      check(`${name}: its way home compares`, rung === "hashes", `${rung}: ${reason}`),
      check(`${name}: the guest's own block has arrived`, !block.includes(mark), `block ${FOREIGN_BLOCK}`),
    ];
  };
}

/** Returns a shell command that prints how much was read from these volumes since their activation. */
function printBytesRead(pattern: string): string {
  const stat = "/sys/dev/block/$(lsblk -dnro MAJ:MIN $volume)/stat";
  return `n=0; for volume in /dev/vg0/${pattern}; do set -- $(cat ${stat}); n=$((n + $3)); done; echo $((512 * n))`;
}

async function wayHomeOf({ name: domain, home, away }: Trip): Promise<HopReport> {
  const { generation } = await home.call("show", { domain });
  const hop = (await away.call("history", { domain })).find((stay) => stay.generation === generation)?.hop;
  if (hop === undefined) throw new Error(`${away.name} has no report of ${domain}'s way home`);
  return hop;
}
