/**
 * Keyboard shortcuts. A shortcut for a command only opens the command's dialog. The user can turn off shortcuts that
 * are single letters.
 */

import { signal } from "@preact/signals";
import { isAsking, show } from "./commands.tsx";
import { linkTo } from "./router.ts";

const KEY = "sojourn-letters";
const areLettersOn = signal(localStorage.getItem(KEY) !== "off");
const PLACES = { o: linkTo(""), h: linkTo("hosts"), t: linkTo("history") } as const;

export function listenToKeys(): void {
  let isGoing = false;
  addEventListener("keydown", (event) => {
    const { target, key } = event;
    if (event.ctrlKey || event.metaKey || event.altKey || isAsking()) return;
    if (target instanceof HTMLInputElement && target.type !== "range" && target.type !== "checkbox") {
      if (key === "Escape") target.blur();
      return;
    }
    if (key === "Escape") history.back();
    if (!areLettersOn.value) return;
    const place = isGoing && key in PLACES ? PLACES[key as keyof typeof PLACES] : undefined;
    isGoing = key === "g";
    if (place !== undefined) location.hash = place;
    else if (key === "/") {
      event.preventDefault();
      document.getElementById("find")?.focus();
    } else if (key === "?") showKeys();
    else if (key === "m") document.querySelector<HTMLElement>(".act .button")?.focus();
    else if (key === "j" || key === "k") step(key === "j" ? 1 : -1);
  });
}

function step(by: 1 | -1): void {
  const links = [...document.querySelectorAll<HTMLElement>("tbody tr :is(th, td):first-child a")];
  const next = links.indexOf(document.activeElement as HTMLElement) + by;
  links[Math.max(0, Math.min(links.length - 1, next))]?.focus();
}

export function showKeys(): void {
  show({ title: "Keys", text: <Keys />, no: "Close" });
}

function Keys() {
  return (
    <>
      <dl class="facts">
        <dt>
          <kbd>/</kbd>
        </dt>
        <dd>find a VM or a host</dd>
        <dt>
          <kbd>j</kbd> <kbd>k</kbd>
        </dt>
        <dd>next and previous row</dd>
        <dt>
          <kbd>Enter</kbd>
        </dt>
        <dd>open it</dd>
        <dt>
          <kbd>m</kbd>
        </dt>
        <dd>where the open VM could move</dd>
        <dt>
          <kbd>g</kbd> then <kbd>o</kbd> <kbd>h</kbd> <kbd>t</kbd>
        </dt>
        <dd>overview, hosts, history</dd>
        <dt>
          <kbd>Esc</kbd>
        </dt>
        <dd>close, or one step back</dd>
      </dl>
      <p class="after">
        <label>
          <input
            type="checkbox"
            checked={areLettersOn.value}
            onInput={({ currentTarget }) => {
              areLettersOn.value = currentTarget.checked;
              localStorage.setItem(KEY, currentTarget.checked ? "on" : "off");
            }}
          />{" "}
          Single letters are keys
        </label>
      </p>
    </>
  );
}
