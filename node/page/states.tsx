/**
 * The messages that a view shows while its answer is missing or is an error, and the line at the top of the page if
 * the answers are old.
 */

import type { Status } from "../contract/api.ts";
import { contact, type Refused } from "./client.ts";
import { Mark } from "./marks.tsx";
import { type Known, now, refresh, useResource } from "./resources.ts";
import { refusal, session } from "./session.ts";
import { clock, inPageWords, span } from "./words.ts";

const SILENCE_MS = 300;

/** Shows a text in which commands are between backticks, and formats these as code. */
export function Remedy({ text }: { text: string }) {
  return <span class="quiet">{withCode(inPageWords(text))}</span>;
}

export function withCode(text: string) {
  return text.split("`").map((part, index) => (index % 2 === 1 ? <code key={part}>{part}</code> : part));
}

/** Shows the daemon's warnings. They get no capital letter, because many begin with a name. */
export function Notes({ notes }: { notes: readonly string[] }) {
  return (
    <>
      {notes.map((note) => (
        <p key={note}>
          <Mark name="warn" />
          {withCode(note)}
        </p>
      ))}
    </>
  );
}

/** Shown in place of an answer that has not arrived yet or is an error. */
export function Waiting({ known: { problem, askedAtMs } }: { known: Known<unknown> }) {
  if (problem !== undefined) return <Problem error={problem} />;
  // Show nothing at first. Most answers arrive at once, and a text that appears only for a moment is disturbing.
  if (Math.max(now.value, Date.now()) - askedAtMs < SILENCE_MS) return null;
  return <p class="quiet">Asking {location.hostname} …</p>;
}

export function Problem({ error: { problem } }: { error: Refused }) {
  const { title, detail, remedy, code, instance } = problem;
  return (
    <div role="alert">
      <p>
        <b>{withCode(inPageWords(detail ?? title))}</b>
      </p>
      <p>
        {remedy && <Remedy text={`${remedy}. `} />}
        <span class="quiet mono">{problem.status === 500 ? instance : code}</span>
      </p>
    </div>
  );
}

/**
 * A line at the top of the page. It says that the host does not answer, or that the host hears less than half of the
 * others.
 */
export function Banner() {
  const { atMs, lostSinceMs } = contact.value;
  const { value } = useResource<Status>(session.value ? "/status" : undefined);
  if (lostSinceMs !== undefined) {
    const host = value?.hostName ?? "The host";
    return (
      <p class="banner" role="alert">
        {host} has not answered since {clock(atMs, { seconds: true })}, {span((now.value - atMs) / 1000)} ago.
        What you see is that old. It is asked again every few seconds.{" "}
        <button type="button" class="link" onClick={refresh}>
          Try now
        </button>
      </p>
    );
  }
  if (value === undefined) return null;
  const { hosts, hostsAlive } = value.counts;
  if (hosts < 3 || hostsAlive > hosts / 2) return null;
  return (
    <p class="banner" role="alert">
      {value.hostName} hears {hostsAlive - 1} of {hosts - 1} other hosts. What it says of the rest is old.
      Commands for its own VMs go on working.
    </p>
  );
}

export function SignedOut() {
  return (
    <>
      <h1>Nobody is signed in here.</h1>
      {refusal.value && <p class="warn">{refusal.value}</p>}
      <p>On the host, this prints a link that signs you in:</p>
      <code class="command">sojourn ui</code>
      <p class="quiet after">
        It is good once, for 5 minutes. With <code>--view</code> the page can look, and change nothing.
      </p>
    </>
  );
}
