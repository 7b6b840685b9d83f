/**
 * Chooses the view on the screen from the part of the address after `#`. So every view has a link of its own, and
 * this part is never sent to a server.
 */

import { signal } from "@preact/signals";

export type Place = { view: string; name: string | undefined };

export const place = signal(read());

export function linkTo(
  view: "" | "hosts" | "maintenance" | "history" | "domains" | "migrations",
  name?: string,
): string {
  return name === undefined ? `#/${view}` : `#/${view}/${encodeURIComponent(name)}`;
}

addEventListener("hashchange", () => {
  place.value = read();
});

function read(): Place {
  const [, view = "", name] = location.hash.split("/");
  try {
    return { view, name: name === undefined ? undefined : decodeURIComponent(name) };
  } catch {
    return { view: "", name: undefined };
  }
}
