/**
 * Draws a disk as several lines (lanes) below one another, all with the same scale. The upper lanes are for the VM's
 * generations (one for each time that it was on a host): each shows the blocks that were last written in one
 * generation. The lower lanes are for the hosts to which the VM could move: each shows the blocks that one host's copy
 * lacks, which are all blocks that were written since that copy was made.
 */

import { useEffect, useRef } from "preact/hooks";
import type { VbdMap } from "../contract/schemas/vbd-map.ts";
import { size } from "./words.ts";

const BLOCK_BYTES = 4096;
/**
 * How dark a cell is if a single one of its blocks was written. Each tenfold number of blocks makes the cell one step
 * darker.
 */
const FAINTEST = 0.35;

/** How much of each cell of the map was written, from 0 to 1. */
export type Shares = Float64Array;

export function sharesOf({ cells }: { cells: string }, { cellBytes }: VbdMap): Shares {
  const bytes = Uint8Array.from(atob(cells), (letter) => letter.charCodeAt(0));
  const blocks = cellBytes / BLOCK_BYTES;
  return Float64Array.from(bytes, (byte) => {
    if (byte === 0 || byte === 255) return byte / 255;
    return blocks ** ((byte - 1) / 254) / blocks;
  });
}

export function together(shares: readonly Shares[], length: number): Shares {
  return Float64Array.from({ length }, (_, cell) =>
    Math.min(
      1,
      shares.reduce((sum, each) => sum + each[cell]!, 0),
    ),
  );
}

type LineProps = { shares: Shares; colour: string; label: string; onPoint(cell: number): void };

export function Line({ shares, colour, label, onPoint }: LineProps) {
  const canvas = useRef<HTMLCanvasElement>(null);
  useEffect(() => {
    const element = canvas.current!;
    const paint = (): void => draw(element, shares);
    const sizes = new ResizeObserver(paint);
    sizes.observe(element);
    const dark = matchMedia("(prefers-color-scheme: dark)");
    dark.addEventListener("change", paint);
    return () => {
      sizes.disconnect();
      dark.removeEventListener("change", paint);
    };
  }, [shares]);
  return (
    <canvas
      ref={canvas}
      class={`line ${colour}`}
      role="img"
      aria-label={label}
      onPointerMove={({ offsetX, currentTarget }) => {
        const cell = Math.floor((offsetX / currentTarget.clientWidth) * shares.length);
        onPoint(Math.max(0, Math.min(shares.length - 1, cell)));
      }}
    />
  );
}

function draw(canvas: HTMLCanvasElement, shares: Shares): void {
  const { clientWidth: width, clientHeight: height } = canvas;
  const ratio = devicePixelRatio || 1;
  canvas.width = width * ratio;
  canvas.height = height * ratio;
  const context = canvas.getContext("2d")!;
  context.scale(ratio, ratio);
  context.fillStyle = getComputedStyle(canvas).color;
  const columns = Math.min(shares.length, Math.floor(width / 2));
  for (let column = 0; column < columns; column++) {
    const [from, to] = [column, column + 1].map((edge) => Math.floor((edge * shares.length) / columns));
    const share = Math.max(...shares.subarray(from, to));
    if (share === 0) continue;
    context.globalAlpha = Math.min(1, Math.max(FAINTEST, 1 + Math.log10(share) / 5));
    const left = Math.round((column * width) / columns);
    context.fillRect(left, 0, Math.round(((column + 1) * width) / columns) - left, height);
  }
}

/**
 * Describes one place on the disk, and in which of the VM's generations it was written: "1.2 GiB to 1.3 GiB: 42 % in 4,
 * under 1 % in 5".
 */
export function readOut(map: VbdMap, shares: readonly Shares[], cell: number): string {
  const from = map.from + cell * map.cellBytes;
  const parts = map.lanes.flatMap((lane, index) => {
    const share = shares[index]![cell] ?? 0;
    if (share === 0) return [];
    return `${share < 0.01 ? "under 1" : Math.round(share * 100)} % in ${generationsOf(lane)}`;
  });
  const to = Math.min(map.to, from + map.cellBytes);
  return `${from === 0 ? "0" : size(from)} to ${size(to)}: ${parts.join(", ") || "never written"}`;
}

export function generationsOf({ first, last }: { first: number; last: number }): string {
  return first === last ? `${last}` : `${Math.max(1, first)}–${last}`;
}
