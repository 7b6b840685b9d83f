/**
 * The buttons that change something, and the dialog that asks the user before it is done. Each dialog also shows the
 * same command for the command line. Each command contains the VM's generation, which changes when the VM moves. So the
 * daemon refuses a command if the VM has moved since.
 */

import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { commandLine } from "../../protocol/command-text.ts";
import type { Api, DomainRow, Migration } from "../contract/api.ts";
import { mayRunTwiceText } from "../contract/start-words.ts";
import { ask, contact, part, Refused } from "./client.ts";
import { mayCancel } from "./migrations.ts";
import { refresh } from "./resources.ts";
import { linkTo } from "./router.ts";
import { session } from "./session.ts";
import { Notes, Problem, Remedy } from "./states.tsx";

/** The daemon's answer to a command. The dialog shows its `notes`. `nextView`: the address of the view to go to. */
export type Answer = { notes?: readonly string[]; nextView?: string };

type Question = {
  title: string;
  text: ComponentChildren;
  /** The command that does the same on the command line. */
  command?: string;
  yes?: string;
  no: string;
  /** Does what the dialog asks about, when the user confirms. */
  run?(): Promise<Answer>;
};

const question = signal<Question | undefined>(undefined);

/** The question whose command runs, or has failed. Its dialog stays, to show the result. */
let answered: Question | undefined;

export function show(asked: Question): void {
  question.value = asked;
}

export function isAsking(): boolean {
  return question.value !== undefined;
}

function forgetQuestion(): void {
  question.value = undefined;
}

/** Also opens the dialog again if the user has closed it meanwhile: the daemon says some warnings only once. */
function showNotes(notes: readonly string[]): void {
  const text = (
    <div role="alert">
      <Notes notes={notes} />
    </div>
  );
  show({ title: "Please note", text, no: "Close" });
}

export function Dialog() {
  const asked = question.value;
  const dialog = useRef<HTMLDialogElement>(null);
  const [error, setError] = useState<Refused | undefined>();
  const [isBusy, setBusy] = useState(false);
  useEffect(() => {
    setError(undefined);
    setBusy(false);
    if (asked !== undefined && dialog.current?.open === false) dialog.current.showModal();
    if (asked === undefined) dialog.current?.close();
  }, [asked]);
  const run = async (): Promise<void> => {
    setBusy(true);
    answered = asked;
    try {
      const { notes = [], nextView } = (await asked?.run?.()) ?? {};
      if (notes.length > 0) showNotes(notes);
      else if (question.value === asked) forgetQuestion();
      if (nextView !== undefined) location.hash = nextView;
      refresh();
    } catch (cause) {
      setBusy(false);
      setError(
        cause instanceof Refused
          ? cause
          : new Refused({
              status: 0,
              title: "The host does not answer. It may have done it: look before you repeat it.",
            }),
      );
    }
  };
  return (
    <dialog
      ref={dialog}
      aria-labelledby="question"
      // `close` comes a frame after Escape. Without `cancel`, a key that is typed meanwhile would be ignored.
      onCancel={forgetQuestion}
      onClose={forgetQuestion}
    >
      {asked && (
        // The browser checks the form's fields before it submits them.
        <form
          onSubmit={(event) => {
            event.preventDefault();
            void run();
          }}
        >
          <h2 id="question">{asked.title}</h2>
          {asked.text}
          {asked.command && <code class="command">{asked.command}</code>}
          {error && <Problem error={error} />}
          <div class="answers">
            <button type="button" class="button" onClick={() => dialog.current?.close()}>
              {asked.no}
            </button>
            {asked.run && (
              <button type="submit" class="button primary" disabled={isBusy}>
                {asked.yes}
              </button>
            )}
          </div>
        </form>
      )}
    </dialog>
  );
}

/** Returns the reason why the user cannot change anything now; undefined if changes are possible. */
export function obstacle(): string | undefined {
  if (contact.value.lostSinceMs !== undefined) return "The host does not answer.";
  if ((session.value?.role ?? "view") === "view")
    return "This session is read-only. On this host, `sojourn ui` gives a link that allows changes.";
  return undefined;
}

type AskingProps = {
  label: string;
  isSmall?: boolean;
  id?: string;
  about?: string;
  /** The reason why this command cannot be given now; absent if it can. */
  refusal?: string | undefined;
  asks(): Question;
};

/**
 * A button that opens a dialog. If the command cannot be given, the button looks disabled, and its dialog says why. The
 * dialog closes when the button goes or changes its meaning.
 */
export function AskingButton({ label, isSmall = false, id, about, refusal, asks }: AskingProps) {
  const reason = obstacle() ?? refusal;
  const opened = useRef<Question>(undefined);
  useEffect(
    () => () => {
      if (question.peek() === opened.current && opened.current !== answered) forgetQuestion();
    },
    [label, about],
  );
  const open = (): void => {
    opened.current = reason === undefined ? asks() : whyNot(label, reason);
    show(opened.current);
  };
  return (
    <button
      type="button"
      class={isSmall ? "button small" : "button"}
      aria-disabled={reason !== undefined}
      title={reason?.replaceAll("`", "")}
      aria-label={about === undefined ? undefined : `${label} ${about}`}
      {...(id !== undefined && { id })}
      onClick={open}
    >
      {label}
    </button>
  );
}

function whyNot(label: string, reason: string): Question {
  const text = (
    <p>
      <Remedy text={reason} />
    </p>
  );
  return { title: `“${label}” is not possible now`, text, no: "Close" };
}

export type Moved = { id: string; name: string; hostName: string; generation: number };

type MoveProps = {
  domain: Moved & Pick<DomainRow, "state">;
  to: string;
  costs: string;
  /** The warnings of the move's plan. */
  notes?: readonly string[];
  refusal?: string | undefined;
};

/** True if the VM runs or is off, and does not migrate yet. */
export function isMovable({ state, migration }: Pick<DomainRow, "state" | "migration">): boolean {
  return migration === undefined && ["running", "shutoff", "crashed"].includes(state);
}

export function MoveButton({ domain, to, costs, notes = [], refusal }: MoveProps) {
  const guest = domain.state === "running" ? "The guest runs meanwhile." : "The VM stays off.";
  const { id, name, hostName, generation } = domain;
  const asks = (): Question => ({
    title: `Move ${name} to ${to}?`,
    text: (
      <>
        <p>
          {costs} {guest} {hostName} keeps its old copy.
        </p>
        <Notes notes={notes} />
      </>
    ),
    command: commandLine`sojourn migrate ${name} ${to}`,
    yes: "Move",
    no: "Not now",
    run: async () => {
      const migration = await ask<Migration>("/migrations", {
        method: "POST",
        body: { domain: id, to, generation },
      });
      return { nextView: linkTo("migrations", migration.id) };
    },
  });
  return <AskingButton label="Move" about={`${name} to ${to}`} isSmall {...{ refusal, asks }} />;
}

export function CancelButton({ migration, isSmall = false }: { migration: Migration; isSmall?: boolean }) {
  const { id, name, fromName, toName, state, progress } = migration;
  if (state !== "running" || !mayCancel(progress)) return null;
  const asks = (): Question => ({
    title: `Keep ${name} on ${fromName}?`,
    text: <p>It never left: nothing is interrupted. What {toName} has received is kept for the next time.</p>,
    command: commandLine`sojourn cancel ${name}`,
    yes: "Cancel the move",
    no: "Let it move",
    run: () => ask<Answer>(`/migrations/${part(id)}/cancel`, { method: "POST", body: {} }),
  });
  return <AskingButton label="Cancel" about={`the move of ${name}`} isSmall={isSmall} asks={asks} />;
}

/** A button that hides the warning that a VM has no copy on a second host, or shows the warning again. */
export function CopyHintButton({ name, isShown }: { name: string; isShown: boolean }) {
  const run = (): Promise<Answer> =>
    ask(`/domains/${part(name)}/copy-hint`, { method: "PUT", body: { shown: !isShown } });
  const asks = (): Question =>
    isShown
      ? {
          title: `Mute the reminder about ${name}?`,
          text: <p>This host then reminds no more that {name} would be lost with its host.</p>,
          command: commandLine`sojourn status --mute ${name}`,
          yes: "Mute the reminder",
          no: "Remind me",
          run,
        }
      : {
          title: `Remind again of ${name}?`,
          text: <p>This host then says so while {name} has no replica on a second host.</p>,
          command: commandLine`sojourn status --unmute ${name}`,
          yes: "Remind me",
          no: "Mute the reminder",
          run,
        };
  return (
    <AskingButton
      label={isShown ? "Mute" : "Remind again"}
      about={`the missing replica of ${name}`}
      isSmall
      asks={asks}
    />
  );
}

/** A button that ends the notices about a VM's last failover and its last failed migration. */
export function AcknowledgeButton({ name, refusal }: { name: string; refusal: string | undefined }) {
  const asks = (): Question => ({
    title: `End the notice about ${name}?`,
    text: <p>The VM stays where it is. The history keeps the event.</p>,
    command: commandLine`sojourn status --acknowledge ${name}`,
    yes: "Acknowledge",
    no: "Not now",
    run: () => ask<Answer>(`/domains/${part(name)}/acknowledge`, { method: "POST", body: {} }),
  });
  return (
    <AskingButton label="Acknowledge" about={`the notice about ${name}`} isSmall {...{ refusal, asks }} />
  );
}

type PowerProps = { domain: Moved; isOn: boolean; refusal?: string | undefined };

export function PowerButton({ domain, isOn, refusal }: PowerProps) {
  const { id, name, hostName, generation } = domain;
  const put = async (state: "running" | "shutoff"): Promise<Answer> => {
    const request = { method: "PUT", body: { state, generation } };
    const { notes = [], unheard = [] } = await ask<Api["start"]["result"]>(
      `/domains/${part(id)}/power`,
      request,
    );
    return { notes: unheard.length === 0 ? notes : [mayRunTwiceText(unheard, name), ...notes] };
  };
  const asks = (): Question =>
    isOn
      ? {
          title: `Shut ${name} down?`,
          text: <p>The guest is asked to end, and its services with it. Its disk stays on {hostName}.</p>,
          command: commandLine`sojourn stop ${name}`,
          yes: "Shut down",
          no: "Keep it running",
          run: () => put("shutoff"),
        }
      : {
          title: `Start ${name}?`,
          text: <p>It boots from its disk on {hostName}.</p>,
          command: commandLine`sojourn start ${name}`,
          yes: "Start",
          no: "Not now",
          run: () => put("running"),
        };
  return <AskingButton label={isOn ? "Shut down" : "Start"} {...{ refusal, asks }} />;
}
