/** The start of the page's program. It draws the frame of the page, and in it the view that the address names. */

import { render } from "preact";
import { useEffect, useRef } from "preact/hooks";
import type { Status } from "../contract/api.ts";
import { contact } from "./client.ts";
import { Dialog } from "./commands.tsx";
import { Domain } from "./domain.tsx";
import { Find } from "./find.tsx";
import { History } from "./history.tsx";
import { Host } from "./host.tsx";
import { Hosts } from "./hosts.tsx";
import { listenToKeys, showKeys } from "./keys.tsx";
import { showLegibly } from "./legible.ts";
import { Maintenance } from "./maintenance.tsx";
import { Migration } from "./migration.tsx";
import { Overview } from "./overview.tsx";
import { useResource } from "./resources.ts";
import { linkTo, place } from "./router.ts";
import { codeInAddress, session, signIn } from "./session.ts";
import { Banner, SignedOut } from "./states.tsx";
import { followEvents } from "./stream.ts";
import { clock } from "./words.ts";

const PLACES = [
  { view: "", title: "Overview" },
  { view: "hosts", title: "Hosts" },
  { view: "maintenance", title: "Maintenance" },
  { view: "history", title: "History" },
] as const;

const RIGHTS = {
  view: "look, and change nothing",
  operate: "look and operate",
  maintain: "look, operate and start maintenance",
};

function Page() {
  const { view, name } = place.value;
  const main = useRef<HTMLElement>(null);
  useEffect(() => {
    scrollTo(0, 0);
    const isTyping = document.activeElement?.id === "find";
    if (!isTyping) main.current?.focus({ preventScroll: true });
  }, [view, name]);
  useEffect(() => {
    const heading = main.current?.querySelector("h1")?.textContent;
    document.title = heading ? `${heading} – Sojourn` : "Sojourn";
  });
  const isLost = contact.value.lostSinceMs !== undefined;
  return (
    <>
      <button type="button" class="link visually-hidden" onClick={() => main.current?.focus()}>
        Skip to the content
      </button>
      <header class="top">
        <div class="wrap">
          <a class="brand" href={linkTo("")}>
            Sojourn
          </a>
          <nav aria-label="Views">
            {PLACES.map((each) => (
              <a
                key={each.view}
                href={linkTo(each.view)}
                aria-current={each.view === view ? "page" : undefined}
              >
                {each.title}
              </a>
            ))}
          </nav>
          <Find />
        </div>
      </header>
      <main class="wrap" id="main" tabIndex={-1} ref={main}>
        {session.value && <Banner />}
        <div class={isLost ? "faded" : ""}>
          {session.value === null ? <SignedOut /> : session.value && <View />}
        </div>
      </main>
      <Footer />
      <Dialog />
    </>
  );
}

function View() {
  const { view, name } = place.value;
  if (view === "domains" && name !== undefined) return <Domain name={name} key={name} />;
  if (view === "migrations" && name !== undefined) return <Migration id={name} key={name} />;
  if (view === "hosts") return name === undefined ? <Hosts /> : <Host name={name} key={name} />;
  if (view === "maintenance") return <Maintenance />;
  return view === "history" ? <History /> : <Overview />;
}

function Footer() {
  const { value, atMs } = useResource<Status>(session.value ? "/status" : undefined);
  return (
    <footer>
      <div class="wrap">
        {value && atMs !== undefined && (
          <span>
            Answered by <b>{value.hostName}</b>, {clock(atMs, { seconds: true })}
          </span>
        )}
        {session.value && <span>You may {RIGHTS[session.value.role]}</span>}
        <button type="button" class="link" onClick={showKeys}>
          Keys: ?
        </button>
      </div>
    </footer>
  );
}

showLegibly();
listenToKeys();
followEvents();
render(<Page />, document.getElementById("page")!);
enter();
addEventListener("hashchange", () => {
  if (codeInAddress() !== undefined) enter();
});

function enter(): void {
  signIn().catch(() => {
    session.value = null;
  });
}
