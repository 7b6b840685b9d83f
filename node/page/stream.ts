/**
 * Receives the daemon's events. Each tab has one event stream, which is closed when the tab has been hidden for a
 * minute. Each event contains the whole new state of its subject. A lost event does no harm, because answers are also
 * read again from time to time.
 */

import { effect } from "@preact/signals";
import type { DomainRow, MemberRow, Migration } from "../contract/api.ts";
import { type List, part } from "./client.ts";
import { MIGRATIONS } from "./migrations.ts";
import { edit, grewOld, isStreaming, put } from "./resources.ts";
import { session } from "./session.ts";

const HIDDEN_MS = 60_000;
const AGAIN_MS = 5_000;
/**
 * Wait this long after a change before reading answers again, so that several changes at once cause only one request.
 */
const GATHER_MS = 500;

/**
 * For each kind of event, the answers that the event makes outdated. Each text is the beginning of the addresses of
 * such answers.
 */
const MAKES_OLD: Readonly<Record<string, readonly string[]>> = {
  host: ["/hosts"],
  domain: ["/domains", "/hosts/"],
  happened: ["/events", "/drains"],
  reset: [""],
};

let open: AbortController | undefined;
const old = new Set<string>();

export function followEvents(): void {
  let hiding: ReturnType<typeof setTimeout> | undefined;
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hiding);
    if (document.hidden) hiding = setTimeout(() => open?.abort(), HIDDEN_MS);
    else if (open === undefined) void follow();
  });
  effect(() => {
    if (session.value && open === undefined) void follow();
    if (!session.value) open?.abort();
  });
}

async function follow(): Promise<void> {
  const token = session.peek()?.token;
  if (token === undefined) return;
  const ours = new AbortController();
  open = ours;
  try {
    const headers = { authorization: `Bearer ${token}` };
    const answer = await fetch("/api/v1/events/stream", { headers, signal: ours.signal });
    if (!answer.ok || answer.body === null) return;
    isStreaming.value = true;
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let read = await reader.read(); !read.done; read = await reader.read()) {
      const events = (rest + read.value).split("\n\n");
      rest = events.pop()!;
      for (const event of events) take(event);
    }
  } catch {
    // The daemon has gone, or the tab is hidden. Until the stream is open again, the page reads its answers
    // regularly.
  } finally {
    isStreaming.value = false;
    open = undefined;
    if (!ours.signal.aborted) setTimeout(() => open ?? follow(), AGAIN_MS);
  }
}

function take(event: string): void {
  const fields = new Map(event.split("\n").map((line) => line.split(/: (.*)/s) as [string, string]));
  const [kind, data] = [fields.get("event"), fields.get("data")];
  if (kind === undefined || data === undefined) return;
  putAnswer(kind, JSON.parse(data));
  const makesOld = MAKES_OLD[kind] ?? [];
  if (makesOld.length === 0) return;
  if (old.size === 0) {
    setTimeout(() => {
      grewOld(old);
      old.clear();
    }, GATHER_MS);
  }
  for (const beginning of makesOld) old.add(beginning);
}

/** Stores the data of an event as an answer. It has the same form as the answer to a GET request for its subject. */
function putAnswer(kind: string, data: unknown): void {
  if (kind === "status") put("/status", data);
  if (kind === "host") put(`/hosts/${part((data as MemberRow).hostName)}`, data);
  if (kind === "domain") {
    const { name } = data as Partial<DomainRow>;
    if (name !== undefined) put(`/domains/${part(name)}`, data);
  }
  if (kind !== "migration") return;
  const migration = data as Migration;
  put(`/migrations/${part(migration.id)}`, migration);
  edit<List<Migration>>(MIGRATIONS, (list) => ({
    ...list,
    items: [migration, ...list.items.filter(({ id }) => id !== migration.id)],
  }));
}
