/** Keeps track of the hosts on which the VMs of each group are, or will be. */

type Member = { id: string; group?: string | undefined };

export class Groups {
  /** By group and host: the names of the VMs there, by their ids. */
  readonly #places = new Map<string, Map<string, string>>();

  put({ id, name, group }: Member & { name: string }, host: string): void {
    if (group === undefined) return;
    const key = `${group} ${host}`;
    this.#places.set(key, (this.#places.get(key) ?? new Map<string, string>()).set(id, name));
  }

  /** Returns the names of the other VMs of this VM's group on a host. */
  beside({ id, group }: Member, host: string): string[] {
    const there = group === undefined ? undefined : this.#places.get(`${group} ${host}`);
    return [...(there ?? [])].flatMap(([other, name]) => (other === id ? [] : [name]));
  }

  copy(): Groups {
    const copy = new Groups();
    for (const [key, names] of this.#places) copy.#places.set(key, new Map(names));
    return copy;
  }
}

export function togetherText([first, ...others]: readonly string[]): string {
  return `it also has ${first}${others.length > 0 ? ` and ${others.length} more` : ""} of the same group`;
}
