/** Caches each answer for a while, so that identical requests from many clients are computed only once. */

export class AnswerCache {
  readonly #forMs: number;
  readonly #now: () => number;
  readonly #answers = new Map<string, { atMs: number; answer: Promise<unknown> }>();

  constructor(forMs: number, now: () => number) {
    this.#forMs = forMs;
    this.#now = now;
  }

  get<T>(key: string, ask: () => Promise<T>): Promise<T> {
    const now = this.#now();
    for (const [old, { atMs }] of this.#answers) {
      // If the host's clock was set back, the answer seems to come from the future, and its age is not known.
      if (now - atMs >= this.#forMs || now < atMs) this.#answers.delete(old);
    }
    const known = this.#answers.get(key);
    if (known !== undefined) return known.answer as Promise<T>;
    const answer = ask();
    this.#answers.set(key, { atMs: now, answer });
    // If the request to the daemon fails, forget the error, so that the next client causes a new request.
    answer.catch(() => this.#answers.delete(key));
    return answer;
  }
}
