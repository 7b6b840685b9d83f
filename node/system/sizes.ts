/**
 * Sizes as users write them. `k`, `M`, `G` and `T` alone are powers of 1024, as in qemu-img and dd; `kB`, `MB`, … are
 * powers of 1000, as disk vendors and the SI use them; `KiB`, `MiB`, … are powers of 1024.
 */

const FACTORS: Readonly<Record<string, number>> = {
  "": 1,
  b: 1,
  k: 2 ** 10,
  kib: 2 ** 10,
  kb: 1e3,
  m: 2 ** 20,
  mib: 2 ** 20,
  mb: 1e6,
  g: 2 ** 30,
  gib: 2 ** 30,
  gb: 1e9,
  t: 2 ** 40,
  tib: 2 ** 40,
  tb: 1e12,
};

/** Sizes in MB or larger units are rounded up to whole bytes, so that `1.2GiB` is accepted. */
const ROUNDED_FROM = 1e6;

/**
 * Reads a size and returns it in bytes. Returns undefined if `text` is not a size, is negative, or means a fraction
 * of a byte in a unit smaller than MB.
 */
export function parseSize(text: string): number | undefined {
  const match = /^(\d{1,16}(?:\.\d{1,6})?)\s*([a-z]*)$/i.exec(text.trim());
  const factor = FACTORS[match?.[2]?.toLowerCase() ?? "?"];
  if (match === null || factor === undefined) return undefined;
  // Count in whole numbers: in floating point, 8.3 * 1e9 is a little too large.
  const [whole = "", decimals = ""] = match[1]!.split(".");
  const [scaled, scale] = [BigInt(whole + decimals) * BigInt(factor), 10n ** BigInt(decimals.length)];
  if (factor < ROUNDED_FROM && scaled % scale !== 0n) return undefined;
  const sizeBytes = Number((scaled + scale - 1n) / scale);
  return Number.isSafeInteger(sizeBytes) ? sizeBytes : undefined;
}

/** Removes "per second" from a speed such as 50MB/s or 50MBps. Leaves 50Mbps unchanged, because it counts bits. */
export function withoutPerSecond(text: string): string {
  return text.replace(/\s*(?:\/\s*s(?:ec(?:ond)?)?|(?<=B)ps)\s*$/, "");
}

/** Suggests what the user meant by a text that `parseSize` refuses. */
export function explainSize(text: string): string | undefined {
  const comma = /^\s*(\d+),(\d+)\s*([a-z]*)\s*$/i.exec(text);
  if (comma !== null) {
    const [, whole = "", rest = "", unit = ""] = comma;
    const grouped = rest.length === 3 ? `${whole}${rest}${unit} or ` : "";
    return `"${text}" has a comma: write ${grouped}${whole}.${rest}${unit}`;
  }
  if (/bit|bps/i.test(text)) return `"${text}" counts bits, and a size counts bytes: 100Mbit are 12.5MB`;
  return undefined;
}

/**
 * Checks a number without a unit, which means bytes. If it is so small that the user must have meant another unit,
 * returns a text that suggests one; otherwise undefined.
 */
export function unitWarning(text: string, options: { leastBytes: number; unit: string }): string | undefined {
  const number = text.trim();
  if (!/^\d+$/.test(number) || Number(number) === 0 || Number(number) >= options.leastBytes) return undefined;
  return `"${number}" without a unit is ${number} bytes: did you mean ${number}${options.unit}?`;
}

/** Writes a size for people: `64MiB` if that is exact, otherwise rounded to a tenth, such as `1.5GiB`. */
export function formatSize(sizeBytes: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let value = sizeBytes;
  // A value that would be rounded to 1024.0 goes to the next unit.
  while (value >= 1023.95 && unit < units.length - 1) {
    value /= 1024;
    unit++;
  }
  return `${Number(value.toFixed(1))}${units[unit]}`;
}
