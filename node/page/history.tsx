/** Shows what has happened, with the newest events first and a heading for each day. */

import { useState } from "preact/hooks";
import type { Happening, Migration } from "../contract/schemas/records.ts";
import type { List } from "./client.ts";
import { drainsAsOne, type Line, outcomes } from "./event-lines.ts";
import { found, sought } from "./find.tsx";
import { MIGRATIONS } from "./migrations.ts";
import { now, useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Waiting } from "./states.tsx";
import { clock, count, day } from "./words.ts";

const LATELY_MAX = 8;
/** At most this many lines are shown: more would be slow to draw, and nobody reads them. */
const SHOWN_MAX = 300;

function Events({ lines }: { lines: readonly Line[] }) {
  const migrations = new Set(useResource<List<Migration>>(MIGRATIONS).value?.items.map(({ id }) => id));
  return (
    <table class="stack">
      <tbody>
        {lines.map((line) => (
          <tr key={line.number}>
            <td class="nowrap quiet time">
              {line.began !== undefined && line.began !== clock(line.at) && `${line.began} – `}
              {clock(line.at)}
            </td>
            <td class={line.isWrong ? "warn" : ""}>{line.says}</td>
            <td class="num">
              <Subject line={line} migrations={migrations} />
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}

/** `migrations`: the ids of those that this host can show. It forgets those of other hosts when it restarts. */
function Subject({
  line: { domain, migration, host },
  migrations,
}: {
  line: Line;
  migrations: ReadonlySet<string>;
}) {
  if (migration !== undefined && migrations.has(migration))
    return <a href={linkTo("migrations", migration)}>{domain ?? "figures"}</a>;
  if (domain !== undefined) return <a href={linkTo("domains", domain)}>{domain}</a>;
  return host === undefined ? null : <a href={linkTo("hosts", host)}>{host}</a>;
}

/** Shows the last few events, for the overview. */
export function Lately({ items }: { items: readonly Happening[] }) {
  if (items.length === 0) return null;
  return (
    <>
      <h2>Lately</h2>
      <Events lines={drainsAsOne(outcomes(items)).slice(0, LATELY_MAX)} />
      <p class="after">
        <a href={linkTo("history")}>All events</a>
      </p>
    </>
  );
}

export function History() {
  const [isWrongOnly, setWrongOnly] = useState(false);
  const known = useResource<List<Happening>>(`/events?limit=1000${isWrongOnly ? "&wrong=true" : ""}`);
  if (known.value === undefined) return <Waiting known={known} />;
  const { items, next, answeredBy } = known.value;
  const fitting = items.filter(({ says }) => found(says));
  const shown = fitting.slice(0, SHOWN_MAX);
  const days = Map.groupBy(shown, ({ at }) => day(at, now.value));
  const wrong = fitting.filter(({ isWrong }) => isWrong).length;
  const none = items.length === 0 ? "Nothing has happened yet." : "Nothing like that has happened.";
  const number = `${next === undefined ? "" : "The last "}${count(fitting.length, "event")}`;
  return (
    <>
      <h1>{fitting.length === 0 ? none : `${number}. ${wrong} went wrong.`}</h1>
      <p class="lede">As {answeredBy} noticed them. Other hosts told it what it missed.</p>
      <p class="after">
        <label>
          <input type="checkbox" checked={isWrongOnly} onInput={() => setWrongOnly(!isWrongOnly)} /> Only what
          went wrong
        </label>
        {sought.value !== "" && <span class="quiet"> Only with “{sought.value}” in it.</span>}
      </p>
      {[...days].map(([name, events]) => (
        <section key={name}>
          <h2>{name}</h2>
          <Events lines={events} />
        </section>
      ))}
      {shown.length < fitting.length && (
        <p class="quiet after">{fitting.length - shown.length} older ones. Find takes a part of a name.</p>
      )}
    </>
  );
}
