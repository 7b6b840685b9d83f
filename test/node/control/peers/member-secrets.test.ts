/** Tests what a member learns of a VM of which it has no copy, over real networks on loopback. */

import { afterEach, beforeEach, expect, test } from "vitest";
import { z } from "zod";
import { HostAsker } from "../../../../node/control/peers/host-requests.ts";
import { answerOn } from "../../../../node/control/peers/request.ts";
import {
  answerRecovery,
  type RecoveryAnswers,
  RecoveryAsker,
} from "../../../../node/control/recovery/requests.ts";
import { maskedHash } from "../../../../protocol/layers.ts";
import { HOSTS_PROTOCOL } from "../../../../protocol/limits.ts";
import { type GossipHost, GossipHosts } from "./gossip-hosts.ts";

const SHA256 = "0123456789abcdef".repeat(4);
const layers = [{ sha256: SHA256, format: "raw", sizeBytes: 4096, disk: "vda" }];
const config = JSON.stringify({ layers, state: { tpm: "secret" }, xml: "<graphics passwd='secret'/>" });
const domain = { id: "d", name: "web", hypervisor: "libvirt", memoryBytes: 1, config, vbds: [] };

const all = new GossipHosts();
const { signal } = new AbortController();
let alpha: GossipHost;
let beta: GossipHost;

beforeEach(async () => {
  [alpha, beta] = (await all.make(2)) as [GossipHost, GossipHost];
  await Promise.all([alpha.start([beta]), beta.start([alpha])]);
  await alpha.until(() => alpha.membership.statusOf(beta.id) === "alive", "beta is alive");
});
afterEach(() => all.stop());

test("the questions of a plan have no layer's whole hash", async () => {
  const heard: string[] = [];
  await answerOn(
    beta.network,
    { protocol: HOSTS_PROTOCOL, question: z.looseObject({}) },
    async (_, question) => {
      heard.push(JSON.stringify(question));
      return question.ask === "probe" ? { copies: [], layers: [maskedHash(SHA256)] } : [];
    },
  );
  const asker = new HostAsker(alpha.links, beta.id);
  expect(await asker.probe({ domain, generation: 1, bytesNeeded: 0 }, signal)).toMatchObject({
    layers: [SHA256],
  });
  await asker.differences({ domain, needs: "" }, signal);
  expect(heard.map((text) => text.includes(SHA256))).toEqual([false, false]);
});

test("the answer to `recover` has no TPM state, password or layer", async () => {
  const testimony = { host: beta.id, guest: "none", isStopped: true };
  const answers = { custody: async () => ({ testimony, description: domain }) };
  await answerRecovery(beta.network, answers as unknown as RecoveryAnswers);
  const { description } = await new RecoveryAsker(alpha.links).custody(beta.id, "d", signal);
  expect(JSON.parse(description!.config)).toEqual({ xml: "<graphics/>" });
});
