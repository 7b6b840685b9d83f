/** The list of the migrations that are running now. */

import type { Migration } from "../contract/api.ts";
import type { List } from "./client.ts";
import { CancelButton } from "./commands.tsx";
import { Bar, Mark } from "./marks.tsx";
import { leftOf, MIGRATIONS, mayCancel, shareOf } from "./migrations.ts";
import { useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { span } from "./words.ts";

/** At most this many migrations are shown. More would push the rest of the page out of sight. */
const SHOWN_MAX = 12;

/** The running migrations, by the id of their VM. */
export type Moves = ReadonlyMap<string, Migration>;

export function useMoves(): Moves {
  const { value } = useResource<List<Migration>>(MIGRATIONS, 1_000);
  const moving = value?.items.filter(({ state }) => state === "running") ?? [];
  return new Map(moving.map((migration) => [migration.domain, migration]));
}

export function Moving({ moves }: { moves: Moves }) {
  if (moves.size === 0) return null;
  const moving = [...moves.values()];
  return (
    <>
      <h2>Moving now</h2>
      {moving.slice(0, SHOWN_MAX).map((migration) => {
        const { id, name, fromName, toName, progress } = migration;
        return (
          <div class="moving" key={id}>
            <div>
              <Mark name="move" />
              <b>
                <a href={linkTo("migrations", id)}>{name}</a>
              </b>{" "}
              from {fromName} to {toName}
            </div>
            <div>{progress && <Bar share={shareOf(id, progress)} label={`${name} on its way`} />}</div>
            <div>
              {leftOf(migration)}
              {progress?.forecast && !migration.unheardSince && mayCancel(progress) && (
                <span class="quiet">, downtime about {span(progress.forecast.downtime.likelyMs / 1000)}</span>
              )}
            </div>
            <CancelButton migration={migration} isSmall />
          </div>
        );
      })}
      {moving.length > SHOWN_MAX && <p class="quiet after">{moving.length - SHOWN_MAX} more wait or move.</p>}
    </>
  );
}
