/** Finds the older points that `sojourn purge` lists and deletes: those that no running protection asks for. */

import { nameOfState } from "../../../protocol/points/kept.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import type { HeldState, KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import type { LeftOver } from "../../ipc/data-side.ts";
import type { CopyStateParts } from "./copy-state.ts";

type Parts = Pick<CopyStateParts, "metadata" | "self" | "paths">;

/** Returns a predicate: whether `sojourn purge` may delete a state, because no schedule asks for it. */
export async function unscheduled(
  { metadata, self }: Parts,
  domain: string,
): Promise<(state: HeldState) => boolean> {
  const terms = await metadata.terms.get(domain);
  const isScheduled = terms?.schedules.some(({ host, everyMs }) => host === self && everyMs !== undefined);
  return ({ ownEndUntilMs }) => ownEndUntilMs !== undefined || isScheduled !== true;
}

export async function leftOverPoints(parts: Parts, { domain, older }: KeptPointsRecord): Promise<LeftOver[]> {
  return older.filter(await unscheduled(parts, domain)).flatMap((state) => {
    const { generation, point, ownEndUntilMs, isLaterState, undo, logs } = state;
    const until = new Date(ownEndUntilMs ?? 0).toISOString().slice(0, 10);
    const what = isLaterState
      ? "from before the domain's host went back to an earlier state"
      : "what this host had when another one adopted the domain";
    const why =
      ownEndUntilMs === undefined ? "of a protection that has ended" : `${what}, kept until ${until}`;
    return logs.map(({ vbd }) => {
      const path = parts.paths.undoLog(domain, vbd, undo);
      const reason = `point ${nameOfState(state)}, ${why}`;
      return {
        domain,
        path,
        bytes: occupiedBytes(path),
        generation: point?.generation ?? generation,
        reason,
      };
    });
  });
}
