/** Replaces some methods of an object without changing it. */

/** Returns a proxy of `target` in which the methods in `own` replace those of the same name. */
export function overridden<T extends object>(target: T, own: Partial<T>): T {
  return new Proxy(target, {
    get: (_, name) => {
      if (Object.hasOwn(own, name)) return own[name as keyof T];
      const value: unknown = target[name as keyof T];
      return typeof value === "function" ? value.bind(target) : value;
    },
  });
}
