/**
 * Receives the daemon's events. Each tab has one event stream, which is closed when the tab has been hidden for a
 * minute. Each event contains the whole new state of its subject. A lost event does no harm, because answers are also
 * read again from time to time.
 */

import { effect } from "@preact/signals";
import type { DomainRow, MemberRow, Migration } from "../contract/api.ts";
import { heardDaemon, type List, lostContact, part } from "./client.ts";
import { MIGRATIONS } from "./migrations.ts";
import { edit, grewOld, isStreaming, put } from "./resources.ts";
import { session, signedOut } from "./session.ts";

const HIDDEN_MS = 60_000;
const AGAIN_MS = 2_000;
/** The daemon sends something every two seconds. After this time without it, the page says that its answers are old. */
const SILENT_MS = 6_000;
/** After this time, the connection counts as broken, and the page opens another. */
const BROKEN_MS = 20_000;
/**
 * Wait this long after a change before reading answers again, so that several changes at once cause only one request.
 */
const GATHER_MS = 100;
/** The events after which the page reads its answers again. The others bring all that has changed. */
const MAKES_OLD = new Set(["changed", "reset"]);

let open: AbortController | undefined;
let isGathering = false;

export function followEvents(): void {
  let hiding: ReturnType<typeof setTimeout> | undefined;
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hiding);
    if (document.hidden) hiding = setTimeout(() => open?.abort(), HIDDEN_MS);
    else if (open === undefined) void follow();
  });
  effect(() => {
    // Each session has a stream of its own.
    open?.abort();
    if (session.value) void follow();
  });
}

async function follow(): Promise<void> {
  const token = session.peek()?.token;
  if (token === undefined) return;
  const ours = new AbortController();
  open = ours;
  const broken = new AbortController();
  let timers: ReturnType<typeof setTimeout>[] = [];
  const expectMore = (): void => {
    timers.forEach(clearTimeout);
    timers = [setTimeout(lostContact, SILENT_MS), setTimeout(() => broken.abort(), BROKEN_MS)];
  };
  expectMore();
  try {
    const headers = { authorization: `Bearer ${token}` };
    const answer = await fetch("/api/v1/events/stream", {
      headers,
      signal: AbortSignal.any([ours.signal, broken.signal]),
    });
    if (answer.status === 401) signedOut(token);
    if (!answer.ok || answer.body === null) return;
    isStreaming.value = true;
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let read = await reader.read(); !read.done; read = await reader.read()) {
      expectMore();
      heardDaemon();
      const events = (rest + read.value).split("\n\n");
      rest = events.pop()!;
      for (const event of events) take(event);
    }
  } catch {
    // The daemon has gone, or the tab is hidden. Until the stream is open again, the page reads its answers
    // regularly.
  } finally {
    timers.forEach(clearTimeout);
    if (open === ours) {
      isStreaming.value = false;
      open = undefined;
    }
    if (!ours.signal.aborted) {
      grewOld();
      setTimeout(() => open ?? follow(), AGAIN_MS);
    }
  }
}

function take(event: string): void {
  const fields = new Map(event.split("\n").map((line) => line.split(/: (.*)/s) as [string, string]));
  const [kind, data] = [fields.get("event"), fields.get("data")];
  if (kind === undefined || data === undefined) return;
  putAnswer(kind, JSON.parse(data));
  if (!MAKES_OLD.has(kind) || isGathering) return;
  isGathering = true;
  setTimeout(() => {
    isGathering = false;
    grewOld();
  }, GATHER_MS);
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
