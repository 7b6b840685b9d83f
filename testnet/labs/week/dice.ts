/** Random choices that depend only on a text, such as a seed. */

import { hash } from "node:crypto";

export class Dice {
  readonly #seed: string;
  #throws = 0;

  constructor(seed: string) {
    this.#seed = seed;
  }

  /** Returns a whole number from 0 to `count - 1`. */
  below(count: number): number {
    return Math.floor(this.#fraction() * count);
  }

  chance(probability: number): boolean {
    return this.#fraction() < probability;
  }

  /** `items` must not be empty. */
  pick<T>(items: readonly T[]): T {
    return items[this.below(items.length)]!;
  }

  weighted<T>(items: readonly T[], weightOf: (item: T) => number): T {
    let left = this.#fraction() * items.reduce((sum, item) => sum + weightOf(item), 0);
    return items.find((item) => (left -= weightOf(item)) < 0) ?? items.at(-1)!;
  }

  #fraction(): number {
    return hash("sha256", `${this.#seed} ${this.#throws++}`, "buffer").readUInt32BE() / 2 ** 32;
  }
}
