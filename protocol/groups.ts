/** An index from a key to a set of values, such as from a name to the ids of the VMs with that name. */
export class Groups<Value> {
  readonly #groups = new Map<string, Set<Value>>();

  add(key: string, value: Value): void {
    this.#groups.set(key, (this.#groups.get(key) ?? new Set<Value>()).add(value));
  }

  delete(key: string, value: Value): void {
    const group = this.#groups.get(key);
    group?.delete(value);
    if (group?.size === 0) this.#groups.delete(key);
  }

  of(key: string): ReadonlySet<Value> {
    return this.#groups.get(key) ?? new Set();
  }
}
