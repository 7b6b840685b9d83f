/** Makes metrics in the form that Prometheus expects: a name, a help text, and values with labels. */

import type { MetricFamily } from "../contract/api.ts";

type Labels = Record<string, string>;
type Values = number | undefined | readonly (readonly [labels: Labels, value: number | undefined])[];

/** Makes a metric that has one value, or one for each set of labels. Values that are not known are left out. */
export function gauge(name: string, help: string, values: Values): MetricFamily {
  return family("gauge", { name: `sojourn_${name}`, help }, values);
}

export function counter(name: string, help: string, values: Values): MetricFamily {
  return family("counter", { name: `sojourn_${name}_total`, help }, values);
}

/** Turns `counts` into values that differ in one label: each key becomes the value of the label `label`. */
export function byLabel(label: string, counts: Readonly<Record<string, number>>): [Labels, number][] {
  return Object.entries(counts).map(([key, count]) => [{ [label]: key }, count]);
}

function family(
  type: "gauge" | "counter",
  about: { name: string; help: string },
  values: Values,
): MetricFamily {
  const list = Array.isArray(values) ? values : [[{}, values]];
  const samples = list.flatMap(([labels, value]) => (value === undefined ? [] : [{ labels, value }]));
  return { ...about, type, samples };
}

/** A Prometheus histogram: counts values in buckets, so that percentiles can be computed across hosts. */
export class Histogram {
  readonly #about: { name: string; help: string };
  readonly #bounds: readonly number[];
  readonly #counts: number[];
  #sum = 0;

  constructor(name: string, help: string, bounds: readonly number[]) {
    this.#about = { name: `sojourn_${name}`, help };
    this.#bounds = bounds;
    this.#counts = Array(bounds.length + 1).fill(0);
  }

  add(value: number): void {
    const bucket = this.#bounds.findIndex((bound) => value <= bound);
    this.#counts[bucket < 0 ? this.#bounds.length : bucket]! += 1;
    this.#sum += value;
  }

  family(): MetricFamily {
    let count = 0;
    const buckets = this.#counts.map((inBucket, index) => {
      count += inBucket;
      return { suffix: "_bucket", labels: { le: String(this.#bounds[index] ?? "+Inf") }, value: count };
    });
    const totals = [
      { suffix: "_sum", labels: {}, value: this.#sum },
      { suffix: "_count", labels: {}, value: count },
    ];
    return { ...this.#about, type: "histogram", samples: [...buckets, ...totals] };
  }
}
