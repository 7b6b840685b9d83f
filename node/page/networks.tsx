/** The cluster's networks, and the state of this host's links. Shows nothing in a cluster without networks. */

import type { NetworkRow } from "../contract/api.ts";
import { exitWords, linkWords, problemWords } from "../contract/network-words.ts";
import type { List } from "./client.ts";
import { Mark } from "./marks.tsx";
import { useResource } from "./resources.ts";

export function Networks() {
  const known = useResource<List<NetworkRow>>("/networks").value;
  if (known === undefined || known.items.length === 0) return null;
  return (
    <>
      <h2>Networks</h2>
      <table class="stack">
        <thead>
          <tr>
            <th scope="col">Network</th>
            <th scope="col">LAN or gateway</th>
            <th scope="col" class="num">
              VMs
            </th>
            <th scope="col">Links of {known.answeredBy}</th>
          </tr>
        </thead>
        <tbody>
          {known.items.map((network) => (
            <tr key={network.id}>
              <td>{network.name}</td>
              <td>
                {exitWords(network)}
                {problemWords(network).map((problem) => (
                  <div key={problem} class="warn">
                    <Mark name="warn" />
                    {problem}
                  </div>
                ))}
              </td>
              <td class="num" data-before="VMs: ">
                {network.domains}
              </td>
              <td>
                {network.links.map((link) => (
                  <div key={link.host} class={link.state === "down" ? "warn" : ""}>
                    <Mark name={link.state === "down" ? "warn" : "runs"} />
                    {linkWords(link)}
                  </div>
                ))}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </>
  );
}
