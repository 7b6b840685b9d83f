/** A daemon is killed, libvirt restarts, or a host is lost and another one adopts the VM. */

import { eventually, Fault } from "../../fault.ts";
import { command, OWNER, step } from "../../steps.ts";
import { expectPoint } from "../checks.ts";
import { NAME } from "../model.ts";
import { type Action, type Operator, SAVING } from "../operator.ts";
import { goneBack } from "./backups.ts";

async function untilMembersAgree({ model, site }: Operator): Promise<undefined> {
  for (const host of model.up)
    await eventually(async () => {
      for (const { hostName, state } of await site.call(host, "members", {}))
        if (state !== (hostName === model.down ? "dead" : "alive"))
          throw new Fault("false-status", `${host} takes ${hostName} for ${state}`);
    }, 60_000);
}

/** The process is started again at once, as systemd does it. */
const kill: Action = {
  verb: "kill",
  weight: () => 4,
  draw: (model, dice) =>
    step(
      dice.chance(0.8) ? OWNER : dice.pick(model.up),
      `kill ${dice.pick(["daemon", "daemon", "libvirtd"])}`,
    ),
  isPossible: (model, { host }) => model.hasOwner && host !== model.down,
  moments: SAVING,
  async run(operator, { host, words }) {
    const { cluster, hosts } = operator.site;
    if (words[1] === "libvirtd") {
      await hosts.killLibvirt(host);
      await hosts.startLibvirt(host);
    } else {
      await cluster.host(host).kill9();
      await cluster.host(host).start();
    }
    return untilMembersAgree(operator);
  },
};

const lose: Action = {
  verb: "lose",
  weight: ({ replicas }) => (replicas.size > 0 ? 3 : 0),
  draw: () => step(OWNER, "lose power"),
  isPossible: (model) => model.hasOwner && model.down === undefined,
  moments: ["point"],
  async run(operator, { host }) {
    const { site, model } = operator;
    await site.cutPower(host);
    model.down = host;
    if (host === model.owner) model.ended();
    return untilMembersAgree(operator);
  },
};

const boot: Action = {
  verb: "boot",
  weight: ({ down }) => (down === undefined ? 0 : 25),
  draw: ({ down }) => step(down!, "boot"),
  isPossible: ({ down }, { host }) => host === down,
  async run(operator, { host }) {
    await operator.site.powerOn(host);
    operator.model.down = undefined;
    return untilMembersAgree(operator);
  },
};

const adopt: Action = {
  verb: "sojourn recover",
  weight: ({ hasOwner, replicas }) => (hasOwner || replicas.size === 0 ? 0 : 150),
  draw: ({ replicas }, dice) =>
    command(dice.pick([...replicas]), `recover ${NAME} --adopt --reason lost --although-older`),
  isPossible: ({ down, owner }, { host, words }) =>
    down === owner && host !== down && words.includes("--adopt"),
  async run(operator, typed) {
    const { model } = operator;
    const { history } = model;
    const point = await operator.pointOn(typed.host);
    const sinceMs = Date.now();
    const mustWork = point !== undefined && typed.words.includes("--although-older");
    const output = await operator.type(typed, { mustWork });
    if (output.code !== 0) return output;
    const [what, contents] = ["the adopted VM", await goneBack(operator, typed.host)];
    // A host without a point has the disks with which the VM has once left it.
    if (point === undefined) history.expect(what, contents, [history.find(contents) ?? history.present]);
    else expectPoint(model, { what, contents, at: point.at });
    history.wrote(contents, sinceMs);
    return output;
  },
};

export const HOST_ACTIONS: readonly Action[] = [kill, lose, boot, adopt];
