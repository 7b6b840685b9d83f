/**
 * The first view of the page: whether all is fine, what needs attention, which migrations run, where all VMs are, and
 * what has happened.
 */

import type { Status } from "../contract/api.ts";
import type { Happening } from "../contract/schemas/records.ts";
import type { List } from "./client.ts";
import { Everything } from "./everything.tsx";
import { Lately } from "./history.tsx";
import { Moving, useMoves } from "./moving.tsx";
import { Problems } from "./problems.tsx";
import { useResource } from "./resources.ts";
import { Waiting } from "./states.tsx";

export function Overview() {
  const status = useResource<Status>("/status");
  const events = useResource<List<Happening>>("/events?limit=100");
  const moves = useMoves();
  if (status.value === undefined) return <Waiting known={status} />;
  const { sentence, wants, hostName, counts } = status.value;
  return (
    <>
      <h1>{sentence}</h1>
      <p class="lede">As {hostName} sees it.</p>
      <Problems wants={wants} />
      <Moving moves={moves} />
      <h2>Where everything is</h2>
      {counts.domains === 0 ? <NoDomain /> : <Everything counts={counts} moves={moves} />}
      {events.value && <Lately items={events.value.items} />}
    </>
  );
}

function NoDomain() {
  return (
    <>
      <p>
        <b>No VM yet.</b> <span class="quiet">On the host where it shall run:</span>
      </p>
      <code class="command">sojourn create web --hypervisor qemu --memory 1GiB --disk root=/srv/web.img</code>
    </>
  );
}
