/**
 * The view of one migration. While the migration runs, the view shows its phases, how much data is left, and whether
 * this amount falls. Afterwards it shows the results.
 */

import { useEffect, useRef } from "preact/hooks";
import { commandLine } from "../../protocol/command-text.ts";
import type { Forecast, HistoryRow, Pass, RatePoint, Migration as Row } from "../contract/api.ts";
import { reportNotes } from "../contract/report-notes.ts";
import { Chart } from "./chart.tsx";
import { type List, part } from "./client.ts";
import { CancelButton } from "./commands.tsx";
import { PHASES, phaseOf, standing } from "./migrations.ts";
import { useResource } from "./resources.ts";
import { linkTo } from "./router.ts";
import { Notes, Remedy, Waiting } from "./states.tsx";
import { rate, size, span } from "./words.ts";

/**
 * How often the page asks the daemon for the whole curve. In between, the page adds the newest values from the
 * migration's progress.
 */
const CURVE_EVERY_MS = 30_000;

export function Migration({ id }: { id: string }) {
  const known = useResource<Row>(`/migrations/${part(id)}`, 1_000);
  const before = useResource<List<RatePoint>>(`/migrations/${part(id)}/rates`, CURVE_EVERY_MS);
  const live = useRef<RatePoint[]>([]);
  const migration = known.value;
  const progress = migration?.progress;
  useEffect(() => {
    if (progress === undefined || migration?.state !== "running" || migration.unheardSince) return;
    const { rateBytesPerSecond: sent, dirtyRateBytesPerSecond: written } = progress;
    live.current.push({ atMs: Date.now(), sent, written });
  }, [progress]);
  if (migration === undefined) return <Waiting known={known} />;
  const { name, fromName, toName, state, report, problem } = migration;
  const { value: curve, atMs: curveAtMs = 0 } = before;
  // How far the daemon's clock is ahead of the clock of the machine that shows the page.
  const aheadMs = curve === undefined ? 0 : Date.parse(curve.at) - curveAtMs;
  const samples = (curve?.items ?? []).map((point) => ({ ...point, atMs: point.atMs - aheadMs }));
  live.current = live.current.filter(({ atMs }) => atMs > curveAtMs);
  samples.push(...live.current);
  const titles = {
    running: `${name} moves from ${fromName} to ${toName}`,
    completed: `${name} moved from ${fromName} to ${toName}`,
    cancelled: `${name} stayed on ${fromName}`,
    failed: `${name} could not move to ${toName}`,
    undecided: `${name} is between ${fromName} and ${toName}`,
  };
  return (
    <>
      <p class="crumb">
        <a href={linkTo("domains", name)}>{name}</a>
      </p>
      <div class="head">
        <div>
          <h1>{titles[state]}</h1>
          <p class="lede">{standing(migration)}</p>
          {report && <Notes notes={notesOf(report)} />}
          {problem?.remedy && (
            <p>
              <Remedy text={problem.remedy} />
            </p>
          )}
          {state === "undecided" && <code class="command">{commandLine`sojourn recover ${name}`}</code>}
        </div>
        <CancelButton migration={migration} />
      </div>
      <Phases migration={migration} />
      {state === "running" && progress && !migration.unheardSince && (
        <Figures progress={progress} toName={toName} />
      )}
      {samples.length > 1 && <Chart samples={samples} />}
      <div class="columns">
        <Passes passes={report?.passes ?? progress?.passes ?? []} />
        <Outcome migration={migration} />
      </div>
      {report && <Record report={report} />}
    </>
  );
}

function notesOf(report: NonNullable<Row["report"]>): string[] {
  return [...reportNotes(report), ...(report.bootNotes ?? [])];
}

function Phases({ migration: { state, progress, report } }: { migration: Row }) {
  if (state !== "running" && state !== "completed") return null;
  const current = state === "completed" ? PHASES.length : progress === undefined ? -1 : phaseOf(progress);
  const notes = [
    progress && `pass ${Math.max(1, progress.iteration)}, ${size(progress.sentBytes)}`,
    progress && current >= 1 && `${size(progress.memoryBytes)}; the disk goes on`,
    report && span(report.downtimeMs / 1000),
    report && `${report.pushed + report.pulled} blocks`,
  ];
  return (
    <ol class="phases">
      {PHASES.map(({ title }, index) => (
        <li
          key={title}
          class={`${index < current ? "done" : index === current ? "now" : ""} ${index === PHASES.length - 1 ? "final" : ""}`}
          {...(index === current && { "aria-current": "step" })}
        >
          <b>{title}</b>
          {index <= current && notes[index]}
        </li>
      ))}
      <li class="visually-hidden" aria-live="polite">
        {PHASES[current]?.title}
      </li>
    </ol>
  );
}

function Figures({ progress, toName }: { progress: NonNullable<Row["progress"]>; toName: string }) {
  const { remainingBlocks, memoryBytes, rateBytesPerSecond, dirtyRateBytesPerSecond, forecast } = progress;
  const { memoryPass } = progress;
  const leftSeconds = progress.leftSeconds ?? progress.etaSeconds;
  const isFrozenSoon = phaseOf(progress) < 2;
  const figures: [string, string][] = [
    ...(leftSeconds === undefined ? [] : [[span(Math.max(1, leftSeconds)), "left"] as [string, string]]),
    ...(memoryPass === undefined ? [] : memoryFigures(memoryPass)),
    ...(forecast === undefined || !isFrozenSoon || memoryPass !== undefined
      ? []
      : [[span(forecast.downtime.likelyMs / 1000), "downtime to come"] as [string, string]]),
    [size(remainingBlocks * 4096), `of disk that ${toName} lacks`],
    [size(memoryBytes), "of memory sent"],
    [rate(rateBytesPerSecond), "sent"],
    [rate(dirtyRateBytesPerSecond), "written by the guest"],
  ];
  return (
    <>
      <div class="figures">
        {figures.map(([figure, label]) => (
          <div key={label}>
            <strong>{figure}</strong>
            <span>{label}</span>
          </div>
        ))}
      </div>
      {dirtyRateBytesPerSecond > rateBytesPerSecond && rateBytesPerSecond > 0 && (
        <p class="after">
          The guest writes faster than the link takes it. The rest follows after the handover.
        </p>
      )}
    </>
  );
}

function memoryFigures(pass: NonNullable<NonNullable<Row["progress"]>["memoryPass"]>): [string, string][] {
  const { number, leftBytes, pauseMs, cpuShare } = pass;
  return [
    [size(leftBytes), `of memory left in pass ${number}`],
    [span(pauseMs / 1000), "downtime if it were frozen now"],
    ...(cpuShare === undefined
      ? []
      : [[percent(cpuShare), "of its CPU time left to the guest"] as [string, string]]),
  ];
}

function percent(share: number): string {
  return `${Number((share * 100).toPrecision(2))} %`;
}

function Passes({ passes }: { passes: readonly Pass[] }) {
  if (passes.length === 0) return null;
  return (
    <div>
      <h2>Passes over the disk</h2>
      <table class="passes">
        <thead>
          <tr>
            <th scope="col">Pass</th>
            <th scope="col" class="num">
              Sent
            </th>
            <th scope="col" class="num">
              Written meanwhile
            </th>
            <th scope="col" class="num">
              Took
            </th>
          </tr>
        </thead>
        <tbody>
          {passes.map(({ sentBytes, writtenBytes, durationMs, withMemory }, index) => (
            <tr key={index}>
              <td>
                {index + 1}
                {withMemory && ", with the memory"}
              </td>
              <td class="num">{size(sentBytes)}</td>
              <td class="num">{size(writtenBytes)}</td>
              <td class="num">{span(durationMs / 1000)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** Formats how much was sent. If the data was compressed, adds how large it was before. */
function sentWith(sentBytes: number, contentBytes = 0): string {
  return contentBytes > sentBytes ? `${size(sentBytes)}, ${size(contentBytes)} of content` : size(sentBytes);
}

/** Compares a migration's forecast with its result, and with the VM's previous migration to the same host. */
function Outcome({ migration: { id, domain, toName, report, progress } }: { migration: Row }) {
  const stays = useResource<List<HistoryRow>>(`/domains/${part(domain)}/stays`, CURVE_EVERY_MS);
  const hops = (stays.value?.items ?? []).flatMap(({ hop }) => (hop && hop.migration !== id ? [hop] : []));
  const before = hops.findLast(({ to }) => to === toName);
  const forecast = report?.forecast ?? progress?.forecast;
  if (report === undefined && forecast === undefined && before === undefined) return null;
  const rows = [
    ["In all", rangeOf(forecast?.total), spanOf(report?.totalMs), spanOf(before?.totalMs)],
    ["Downtime", rangeOf(forecast?.downtime), spanOf(report?.downtimeMs), spanOf(before?.downtimeMs)],
    [
      "Disk sent",
      "",
      size(report?.diskBytesSent ?? progress?.sentBytes ?? 0),
      before && size(before.diskBytesSent),
    ],
  ];
  return (
    <div>
      <h2>Forecast and outcome</h2>
      <table>
        <thead>
          <tr>
            <td />
            {["Forecast", "This time", "Last time"].map((title) => (
              <th scope="col" class="num" key={title}>
                {title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map(([name, ...figures]) => (
            <tr key={name}>
              <th scope="row">{name}</th>
              {figures.map((figure, column) => (
                <td class="num" key={`${column} ${figure}`}>
                  {figure ?? <span class="quiet">{column === 1 ? "not yet" : "–"}</span>}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

function rangeOf(expected: Forecast["total"] | undefined): string | undefined {
  return expected && `${span(expected.lowMs / 1000)} to ${span(expected.highMs / 1000)}`;
}

function spanOf(milliseconds: number | undefined): string | undefined {
  return milliseconds === undefined ? undefined : span(milliseconds / 1000);
}

function busyFacts({
  slowed,
  wasRestarted,
  downtimeMs,
  downtimeMaxMs,
}: NonNullable<Row["report"]>): [string, string][] {
  const facts: [string, string][] = [];
  if (slowed)
    facts.push([
      "Guest slowed",
      `for ${span(slowed.durationMs / 1000)}, at last to ${percent(slowed.cpuShare)}`,
    ]);
  if (wasRestarted) facts.push(["Guest restarted", "it wrote too much memory to move while it ran"]);
  if (downtimeMaxMs !== undefined)
    facts.push([
      "Limit of the downtime",
      `${span(downtimeMaxMs / 1000)}, ${downtimeMs > downtimeMaxMs ? "exceeded" : "kept"}`,
    ]);
  return facts;
}

function Record({ report }: { report: NonNullable<Row["report"]> }) {
  const facts: [string, string][] = [
    ["Until the last block was there", span(report.disruptionMs / 1000)],
    ["Disk sent", sentWith(report.diskBytesSent, report.diskContentBytes)],
    ["Memory sent", sentWith(report.memoryBytesSent, report.memoryContentBytes)],
    ...busyFacts(report),
    ["Blocks sent again", String(report.blocksResent)],
    ["How the blocks were found", `${report.rung}: ${report.reason}`],
  ];
  return (
    <>
      <h2>Details</h2>
      <dl class="facts">
        {facts.map(([name, value]) => (
          <>
            <dt key={name}>{name}</dt>
            <dd>{value}</dd>
          </>
        ))}
      </dl>
    </>
  );
}
