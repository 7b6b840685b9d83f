/**
 * Signs the visitor in. A link from `sojourn ui` ends in `#code=…`, a code that is valid once. The page exchanges the
 * code for a token and removes it from the address. The token is stored for this tab only. A new tab asks the other
 * tabs of the same host for it.
 */

import { signal } from "@preact/signals";

export type Session = { token: string; role: "view" | "operate" | "maintain"; expiresAt: string };

const KEY = "sojourn-session";
const OTHERS_TIMEOUT_MS = 200;
/**
 * The visitor's session. Undefined until the page has found out whether there is one; null if the visitor is not
 * signed in.
 */
export const session = signal<Session | null | undefined>(undefined);
/** The reason why signing in failed, or why the session has ended. */
export const refusal = signal<string | undefined>(undefined);

const tabs = new BroadcastChannel(KEY);
tabs.onmessage = ({ data }: MessageEvent<"anybody?" | Session>) => {
  if (data === "anybody?") {
    if (session.value) tabs.postMessage(session.value);
  } else if (!session.value && refusal.value === undefined) keep(data);
};

/** Returns the code of a link that was just opened. */
export function codeInAddress(): string | undefined {
  return /^#code=([\w-]+)$/.exec(location.hash)?.[1];
}

export async function signIn(): Promise<void> {
  const code = codeInAddress();
  if (code !== undefined) {
    history.replaceState(null, "", location.pathname);
    // The link may be meant to give this tab fewer rights, so the former session goes even if the link fails.
    sessionStorage.removeItem(KEY);
    session.value = undefined;
    const answer = await fetch("/api/v1/sessions", {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ code }),
    });
    const body = await answer.json();
    if (answer.ok) return keep(body);
    refusal.value = `The link did not sign you in: ${body.detail}.`;
    session.value = null;
    return;
  }
  const stored = sessionStorage.getItem(KEY);
  if (stored !== null) return keep(JSON.parse(stored));
  tabs.postMessage("anybody?");
  setTimeout(() => (session.value ??= null), OTHERS_TIMEOUT_MS);
}

/** Forgets a token that the daemon has refused, unless the tab has another one by now. */
export function signedOut(token: string): void {
  if (session.peek()?.token !== token) return;
  refusal.value =
    "The session has ended: it was not used for an hour, was twelve hours old, or was signed out on the host.";
  sessionStorage.removeItem(KEY);
  session.value = null;
}

function keep(found: Session): void {
  sessionStorage.setItem(KEY, JSON.stringify(found));
  refusal.value = undefined;
  session.value = found;
}
