/** The checks after every migration. Where possible they use figures that do not come from the daemons. */

import type { HopReport, VerifyReport } from "../../../node/contract/api.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { GuestFigures } from "../../harness/guest.ts";

export type Check = { name: string; ok: boolean; detail: string };

/**
 * Factor by which a migration may send more than the blocks themselves: there are also frames, acknowledgements,
 * bitmaps and the handshake.
 */
const OVERHEAD_FACTOR = 1.02;
const OVERHEAD_BYTES = 1 << 20;
/**
 * By which fraction the relay's count may differ from the report. The relay also counts the bytes of TLS, the frames
 * of the memory connection, and data in flight during the measurement.
 */
const LINK_SLACK_FACTOR = 0.01;
const LINK_SLACK_BYTES = 256 << 10;

export type HopEvidence = {
  report: HopReport;
  /** Whether the domain had been on the destination before, so that there was a copy. */
  isReturn: boolean;
  /** How many blocks of the disks that stayed at the source contain anything but zeroes. */
  allocatedBlocks: number;
  /**
   * How many blocks differ between the disks that stayed at the source and the earlier copy at the destination;
   * undefined if there was none.
   */
  differingBlocks: number | undefined;
  /** For a return: the most blocks that the guest can have written since it left that host, by its own count. */
  writtenBlocksMax: number | undefined;
  verify: VerifyReport;
  before: GuestFigures;
  after: GuestFigures;
  /** The names of the hosts that claim to run the domain. */
  runningOn: readonly string[];
  guestProcesses: number;
  /** How many bytes the relay between the two hosts has counted; undefined if there is no relay. */
  linkBytes: number | undefined;
};

export function checkHop(evidence: HopEvidence): Check[] {
  const { report, isReturn, differingBlocks, verify, before, after } = evidence;
  const checks = [
    check("the guest's verification", verify.ok, describeVerify(verify, after)),
    isReturn ? checkReturnBytes(evidence) : checkFirstBytes(evidence),
    check(
      "the sync method",
      report.rung === (isReturn ? "bitmaps" : "allocated"),
      `${report.rung}: ${report.reason}`,
    ),
    check(
      "one host runs the VM",
      evidence.runningOn.join() === report.to && evidence.guestProcesses === 1,
      `running on ${evidence.runningOn.join(" and ") || "none"}, ${evidence.guestProcesses} guest processes`,
    ),
    check(
      "the guest went on",
      after.uptimeMs > before.uptimeMs && after.steps > before.steps,
      `uptime ${before.uptimeMs} to ${after.uptimeMs} ms, ${after.writes - before.writes} writes meanwhile`,
    ),
  ];
  const { writtenBlocksMax } = evidence;
  if (writtenBlocksMax !== undefined) checks.push(checkChanged(report, writtenBlocksMax));
  if (differingBlocks !== undefined) checks.push(checkDiffering(report, differingBlocks));
  if (evidence.linkBytes !== undefined) checks.push(checkLink(report, evidence.linkBytes));
  return checks;
}

/**
 * Returns how many bytes a migration may send at most, if it had to send `blocks` blocks and sent `blocksResent` of
 * them again.
 */
export function bytesMax(blocks: number, blocksResent: number): number {
  return Math.floor(OVERHEAD_FACTOR * BLOCK_SIZE_BYTES * (blocks + blocksResent)) + OVERHEAD_BYTES;
}

function checkFirstBytes({ report, allocatedBlocks }: HopEvidence): Check {
  const max = bytesMax(allocatedBlocks, report.blocksResent);
  return check(
    "the disk bytes of a first visit",
    report.diskBytesSent <= max,
    `${report.diskBytesSent} sent, ${max} allowed: ${allocatedBlocks} allocated non-zero blocks, ${report.blocksResent} resent`,
  );
}

function checkReturnBytes({ report }: HopEvidence): Check {
  const max = bytesMax(report.blocksChanged, report.blocksResent);
  return check(
    "the disk bytes of a return",
    report.diskBytesSent <= max,
    `${report.diskBytesSent} sent, ${max} allowed: ${report.blocksChanged} changed blocks, ${report.blocksResent} resent`,
  );
}

/**
 * Checks that not too many blocks were reported as changed. Without this check, a migration could send every block
 * and still pass.
 */
function checkChanged({ blocksChanged }: HopReport, writtenBlocksMax: number): Check {
  return check(
    "the changed blocks of a return",
    blocksChanged <= writtenBlocksMax,
    `${blocksChanged} were reported as changed, the guest wrote no more than ${writtenBlocksMax} since it left`,
  );
}

/**
 * Checks that every block that differs was reported as written; otherwise a write was lost. The reverse is allowed: a
 * block may be written and keep its contents.
 */
function checkDiffering(report: HopReport, differingBlocks: number): Check {
  return check(
    "no changed block was overlooked",
    differingBlocks <= report.blocksChanged,
    `${differingBlocks} blocks differ between the two replicas, ${report.blocksChanged} were reported as changed`,
  );
}

function checkLink(report: HopReport, linkBytes: number): Check {
  const reported = report.diskBytesSent + report.memoryBytesSent;
  const slack = LINK_SLACK_BYTES + LINK_SLACK_FACTOR * reported;
  return check(
    "the bytes on the link",
    Math.abs(linkBytes - reported) <= slack,
    `the relay counted ${linkBytes}, the report says ${reported}`,
  );
}

function describeVerify(verify: VerifyReport, { firstErrors }: GuestFigures): string {
  const what = `${verify.blocksChecked ?? 0} blocks and ${verify.pagesChecked ?? 0} pages`;
  return verify.ok
    ? `${what} are as written`
    : `${verify.errors} errors in ${what}: ${firstErrors.join("; ")}`;
}

export function check(name: string, ok: boolean, detail: string): Check {
  return { name, ok, detail };
}
