/** Shows a map of one disk, and below it what a migration to each host would send. */

import { useState } from "preact/hooks";
import type { DomainDetail, HistoryRow, HopReport, PlanRow } from "../contract/api.ts";
import { replicationNotes } from "../contract/replication-notes.ts";
import type { VbdMap } from "../contract/schemas/vbd-map.ts";
import { type List, part } from "./client.ts";
import { isMovable, MoveButton } from "./commands.tsx";
import { FarMoves, useRefusal } from "./far.tsx";
import { generationsOf, Line, readOut, type Shares, sharesOf, together } from "./lanes.tsx";
import { now, useResource } from "./resources.ts";
import { Remedy, Waiting } from "./states.tsx";
import { asSentence, size, span, when } from "./words.ts";

/** How often the map of a disk is read again. It changes slowly, and the daemon makes a new one only every 10 s. */
const MAP_EVERY_MS = 10_000;
/** By default, about this many hosts are asked what a move would send. A button asks all hosts. */
const NEAREST = 8;
const AXIS_MARKS = 4;
const ZOOM = 8;

type DiskProps = {
  domain: DomainDetail;
  vbd: { name: string; sizeBytes: number };
  stays: readonly HistoryRow[];
  /** Whether the VM is on the host that serves this page. If not, the serving host forwards the requests. */
  isHere: boolean;
};

export function Disk({ domain, vbd, stays, isHere }: DiskProps) {
  const [view, setView] = useState({ from: 0, to: vbd.sizeBytes });
  const [cell, point] = useState<number | undefined>();
  const address = `/domains/${part(domain.id)}`;
  const isWhole = view.to - view.from >= vbd.sizeBytes;
  const area = isWhole ? "" : `&from=${view.from}&to=${view.to}`;
  const known = useResource<VbdMap>(`${address}/vbds/${part(vbd.name)}/map?cells=512${area}`, MAP_EVERY_MS);
  const [isForAll, setForAll] = useState(false);
  const plan = useResource<List<PlanRow>>(
    `${address}/plan${isForAll ? "" : `?nearest=${NEAREST}`}`,
    MAP_EVERY_MS,
  );
  const refusal = useRefusal(isHere ? undefined : domain.hostName, "migrate");
  const map = known.value;
  if (map === undefined && known.problem !== undefined && !isHere) {
    return <FarMoves domain={domain} problem={known.problem} />;
  }
  if (map === undefined) return <Waiting known={known} />;
  const shares = map.lanes.map((lane) => sharesOf(lane, map));
  const cells = shares[0]?.length ?? 1;
  const place = Math.min(cell ?? 0, cells - 1);
  const look = (width: number): void => {
    const middle = map.from + (place + 0.5) * map.cellBytes;
    const bytes = Math.max(64 * 4096, Math.min(vbd.sizeBytes, Math.round(width / 4096) * 4096));
    const from = Math.max(0, Math.min(vbd.sizeBytes - bytes, Math.floor((middle - bytes / 2) / 4096) * 4096));
    setView({ from, to: Math.min(vbd.sizeBytes, from + bytes) });
  };
  return (
    <>
      <p class="quiet">
        Each line is {isWhole ? "all" : "a part"} of <b>{vbd.name}</b>, {size(map.to - map.from)}, from the
        first block to the last. The stronger the colour, the more was written there.
      </p>
      <table class="lanes">
        <colgroup>
          <col class="name" />
          <col />
          <col class="size" />
          <col class="time" />
          <col class="act" />
        </colgroup>
        <Written map={map} shares={shares} onPoint={point} />
        <Destinations {...{ domain, map, shares, stays, refusal }} plan={plan.value?.items} onPoint={point} />
      </table>
      {refusal !== undefined && (
        <p>
          <Remedy text={refusal} />
        </p>
      )}
      <Place
        {...{ cells, place, isWhole }}
        text={readOut(map, shares, place)}
        onPoint={point}
        onZoom={(factor) => look((map.to - map.from) * factor)}
      />
      {!isForAll && (plan.value?.items.length ?? 0) >= NEAREST && (
        <p class="quiet">
          These hosts lack least of it.{" "}
          <button type="button" class="button small" onClick={() => setForAll(true)}>
            Ask every host
          </button>
        </p>
      )}
      <p class="readout">
        {cell === undefined ? "Point at a line to read a place." : readOut(map, shares, place)}
      </p>
      {domain.state === "running" && <p class="quiet">Memory is sent, too: {size(domain.memoryBytes)}.</p>}
      {map.untrusted && <p class="quiet">The next move compares the whole disk: {map.untrusted}.</p>}
    </>
  );
}

type PlaceProps = {
  cells: number;
  place: number;
  isWhole: boolean;
  text: string;
  onPoint(cell: number): void;
  onZoom(factor: number): void;
};

/** A slider with which the user chooses a place on the disk, and buttons to enlarge that place. */
function Place({ cells, place, isWhole, text, onPoint, onZoom }: PlaceProps) {
  return (
    <div class="place">
      <input
        type="range"
        min={0}
        max={cells - 1}
        value={place}
        aria-label="Place on the disk"
        aria-valuetext={text}
        onInput={({ currentTarget }) => onPoint(currentTarget.valueAsNumber)}
      />
      <button type="button" class="button small" aria-label="Look closer" onClick={() => onZoom(1 / ZOOM)}>
        +
      </button>
      <button
        type="button"
        class="button small"
        aria-label="Look from further away"
        disabled={isWhole}
        onClick={() => onZoom(ZOOM)}
      >
        −
      </button>
    </div>
  );
}

type Part = { map: VbdMap; shares: readonly Shares[]; onPoint(cell: number): void };

function Written({ map, shares, onPoint }: Part) {
  const isWhole = map.to - map.from === map.sizeBytes;
  const written = map.lanes.reduce((sum, { bytes }) => sum + bytes, 0);
  const knowsHoles = map.lanes.at(-1)?.open === undefined && (map.lanes.at(-1)?.first ?? 2) <= 1;
  const marks = Array.from(
    { length: AXIS_MARKS + 1 },
    (_, mark) => map.from + (mark * (map.to - map.from)) / AXIS_MARKS,
  );
  return (
    <tbody>
      <tr class="title">
        <th scope="col">Written last in generation</th>
        <td class="strip">
          <span class="axis" aria-hidden="true">
            {marks.map((bytes) => (
              <span key={bytes}>{bytes === 0 ? "0" : size(bytes)}</span>
            ))}
          </span>
        </td>
        <th class="num" scope="col">
          Size
        </th>
        <td class="gone" />
        <td class="gone" />
      </tr>
      {map.lanes.map((lane, index) => (
        <tr key={lane.last}>
          <td class="name">
            <span class={`swatch ${colourOf(map, index)}`} />
            {generationsOf(lane)} <span class="quiet">{describe(lane)}</span>
          </td>
          <td class="strip">
            <Line
              shares={shares[index]!}
              colour={colourOf(map, index)}
              label={`Where generation ${generationsOf(lane)} wrote last: ${size(lane.bytes)}`}
              onPoint={onPoint}
            />
          </td>
          <td class="num">{size(lane.bytes)}</td>
          <td class="gone" />
          <td class="gone" />
        </tr>
      ))}
      {isWhole && knowsHoles && (
        <tr>
          <td class="name quiet">
            <span class="swatch empty" />
            Never written
          </td>
          <td class="strip gone" />
          <td class="num quiet">{size(Math.max(0, map.sizeBytes - written))}</td>
          <td class="gone" />
          <td class="gone" />
        </tr>
      )}
    </tbody>
  );
}

type DestinationsProps = Part & {
  domain: DomainDetail;
  plan: readonly PlanRow[] | undefined;
  stays: readonly HistoryRow[];
  refusal: string | undefined;
};

function Destinations({ domain, map, shares, plan, stays, refusal, onPoint }: DestinationsProps) {
  return (
    <tbody>
      <tr class="title">
        <th scope="col">A move would send</th>
        <td class="gone" />
        <th class="num" scope="col">
          Disk
        </th>
        <th class="num gone" scope="col">
          Time, downtime
        </th>
        <td class="gone" />
      </tr>
      {map.missing && (
        <tr>
          <td class="name">
            <b>{domain.migration?.toName ?? domain.hostName}</b> <span class="quiet">still lacks</span>
          </td>
          <td class="strip">
            <Line
              shares={sharesOf(map.missing, map)}
              colour="moving-now"
              label="What the destination lacks"
              onPoint={onPoint}
            />
          </td>
          <td class="num">{size(map.missing.bytes)}</td>
          <td class="gone" />
          <td class="gone" />
        </tr>
      )}
      {plan === undefined && (
        <tr>
          <td class="name quiet">Asking the other hosts …</td>
        </tr>
      )}
      {plan?.map((row) => (
        <Destination
          key={row.host}
          {...{ row, domain, map, shares, onPoint }}
          notAllowed={refusal}
          last={lastHop(stays, row.host)}
        />
      ))}
    </tbody>
  );
}

type DestinationProps = Part & {
  row: PlanRow;
  domain: DomainDetail;
  last: HopReport | undefined;
  /** Why the VM's host does not let this host move the VM; undefined if it does. */
  notAllowed: string | undefined;
};

function Destination({ row, domain, map, shares, last, notAllowed, onPoint }: DestinationProps) {
  const { hostName, reachable, refusal, bytes, vbds, forecast, differences = [] } = row;
  const copy = map.copies.find((each) => each.hostName === hostName);
  const own = vbds.find(({ name }) => name === map.vbd);
  if (!reachable || refusal !== undefined) {
    return (
      <tr>
        <td class="name">
          <b>{hostName}</b>
        </td>
        <td class="strip quiet refusal">{refusal ?? "does not answer"}</td>
        <td class="gone" />
        <td class="gone" />
        <td class="gone" />
      </tr>
    );
  }
  const isCopyUsed = own?.rung === "bitmaps" && copy !== undefined;
  const lacks = map.lanes.flatMap(({ first }, lane) =>
    !isCopyUsed || first > copy.generation ? [shares[lane]!] : [],
  );
  const isOn = domain.state === "running";
  const memory = isOn ? ` and up to ${size(domain.memoryBytes)} of memory` : "";
  const costs = `Sends ${size(bytes)} of disk${memory}.`;
  const downtime = forecast && isOn ? `, with a downtime of ${rangeOf(forecast.downtime)}` : "";
  const takes = forecast && ` It takes ${rangeOf(forecast.total)}${downtime}.`;
  const address = row.networks?.map(({ says }) => ` ${asSentence(says)}`).join("") ?? "";
  const notes = [
    ...differences.map(({ text, isFatal }) => (isFatal ? `${text}; the VM cannot run there` : text)),
    ...replicationNotes(row),
  ];
  const took =
    last &&
    ` Last time it took ${span(last.totalMs / 1000)}, with a downtime of ${span(last.downtimeMs / 1000)}.`;
  return (
    <tr>
      <td class="name">
        <b>{hostName}</b>{" "}
        <span class="quiet">
          {isCopyUsed ? `replica of ${copy.generation}` : (copy && "old replica") || "no replica"}
        </span>
      </td>
      <td class="strip">
        {own?.rung === "hashes" ? (
          <span class="quiet refusal">The two disks will be compared: {own.reason}</span>
        ) : (
          <Line
            shares={together(lacks, shares[0]?.length ?? 0)}
            colour="ink"
            label={`What ${hostName} lacks: ${size(own?.bytes ?? 0)}`}
            onPoint={onPoint}
          />
        )}
      </td>
      <td class="num">{size(own?.bytes ?? bytes)}</td>
      <td class="num time">
        {forecast
          ? `${forecast.total.isGuess ? "guess: " : ""}${span(forecast.total.likelyMs / 1000)}, ${span(forecast.downtime.likelyMs / 1000)}`
          : last && `last: ${span(last.totalMs / 1000)}, ${span(last.downtimeMs / 1000)}`}
      </td>
      <td class="num act">
        {isMovable(domain) && (
          <MoveButton
            {...{ domain, notes, refusal: notAllowed }}
            to={hostName}
            costs={`${costs}${takes ?? ""}${took ?? ""}${address}`}
          />
        )}
      </td>
    </tr>
  );
}

function rangeOf({ lowMs, highMs }: NonNullable<PlanRow["forecast"]>["total"]): string {
  return `${span(lowMs / 1000)} to ${span(highMs / 1000)}`;
}

/**
 * Returns the colour of one generation (the VM's time on one host) in the map. The present generation has a colour of
 * its own; earlier ones are lighter the older they are.
 */
function colourOf({ lanes }: VbdMap, index: number): string {
  if (lanes[index]?.open) return "gen-open";
  const isRest = index === lanes.length - 1 && lanes[index]?.hostName === undefined;
  return isRest ? "gen-old" : `gen-${Math.min(3, index)}`;
}

function describe({ hostName, startedAt, open, first, last }: VbdMap["lanes"][number]): string {
  if (hostName === undefined)
    return open ? "" : last === 0 ? "as it was made" : first <= 1 ? "before that" : "";
  return startedAt === undefined
    ? hostName
    : `${hostName}, ${open ? "since " : ""}${when(startedAt, now.value)}`;
}

function lastHop(stays: readonly HistoryRow[], host: string): HopReport | undefined {
  return stays.findLast((stay) => stay.host === host && stay.hop !== undefined)?.hop;
}
