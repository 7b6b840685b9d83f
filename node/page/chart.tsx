/**
 * A chart with two curves: how fast a migration sends data, and how fast the guest writes. As long as the first is
 * higher, the remaining data gets less.
 */

import type { RatePoint } from "../contract/api.ts";
import { size } from "./words.ts";

const WIDTH_MAX = 1112;
/** The space on both sides of the page on a narrow screen. */
const MARGINS = 32;
const HEIGHT = 150;
const LEFT = 76;
const RIGHT = 60;

export function Chart({ samples }: { samples: readonly RatePoint[] }) {
  // Draw a narrower chart on a narrow screen. Scaling the wide one would make its labels too small to read.
  const width = Math.min(WIDTH_MAX, innerWidth - MARGINS);
  const [first, last] = [samples[0]!, samples.at(-1)!];
  const top = Math.max(1, ...samples.flatMap(({ sent, written }) => [sent, written])) * 1.1;
  const x = (atMs: number): number =>
    LEFT + ((atMs - first.atMs) / Math.max(1, last.atMs - first.atMs)) * (width - LEFT - RIGHT);
  const y = (rate: number): number => HEIGHT - (rate / top) * HEIGHT;
  const line = (of: "sent" | "written"): string =>
    `M${samples.map((sample) => `${x(sample.atMs).toFixed(1)} ${y(sample[of]).toFixed(1)}`).join("L")}`;
  // If both labels would have the same height, move them apart, or nobody could read them.
  const labels = { sent: y(last.sent), written: y(last.written) };
  if (Math.abs(labels.sent - labels.written) < 14) {
    const [upper, lower] =
      labels.sent <= labels.written ? (["sent", "written"] as const) : (["written", "sent"] as const);
    labels[lower] = Math.min(HEIGHT, labels[upper] + 14);
    labels[upper] = labels[lower] - 14;
  }
  return (
    <>
      <h2>Sent, and written by the guest</h2>
      <p class="quiet">As long as more is sent than written, the rest gets smaller.</p>
      <svg
        class="chart"
        viewBox={`0 -8 ${width} ${HEIGHT + 16}`}
        role="img"
        aria-label={`${size(last.sent)} a second are sent, ${size(last.written)} a second are written`}
      >
        {[0, 0.5, 1].map((share) => (
          <g key={share}>
            <path class="grid" d={`M${LEFT} ${y((top / 1.1) * share)}H${width - RIGHT}`} />
            <text x={LEFT - 10} y={y((top / 1.1) * share) + 4} text-anchor="end">
              {share === 0 ? "0" : `${size((top / 1.1) * share)}/s`}
            </text>
          </g>
        ))}
        <path class="sent" d={line("sent")} />
        <path class="written" d={line("written")} />
        <text class="sent" x={width - RIGHT + 8} y={labels.sent + 4}>
          sent
        </text>
        <text class="written" x={width - RIGHT + 8} y={labels.written + 4}>
          written
        </text>
      </svg>
    </>
  );
}
