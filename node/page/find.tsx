/** The field at the top of the page in which the user types the name of a VM or a host. */

import { computed, signal } from "@preact/signals";
import { linkTo, place } from "./router.ts";

const wanted = signal("");

/** What the user is looking for. It is updated when the typing pauses. */
export const sought = signal("");
const PAUSE_MS = 200;
let typing: ReturnType<typeof setTimeout> | undefined;

const word = computed(() => wanted.value.trim().toLowerCase());

/** True if the name contains the text that the user has typed. */
export function found(name: string): boolean {
  return name.toLowerCase().includes(word.value);
}

export function NothingFound({ what }: { what: string }) {
  return (
    <p class="quiet">
      No {what} matches “{wanted.value.trim()}”.
    </p>
  );
}

/** The other views have no list to search, so typing leaves them for the overview. */
function hasList(): boolean {
  const { view, name } = place.value;
  return name === undefined && view !== "maintenance";
}

export function Find() {
  return (
    <label class="find">
      <span class="visually-hidden">Find a VM or a host</span>
      <input
        id="find"
        placeholder="Find"
        autocomplete="off"
        value={wanted}
        onInput={({ currentTarget }) => {
          wanted.value = currentTarget.value;
          if (!hasList()) location.hash = linkTo("");
          clearTimeout(typing);
          typing = setTimeout(() => (sought.value = wanted.value.trim()), PAUSE_MS);
        }}
      />
      <kbd>/</kbd>
    </label>
  );
}
