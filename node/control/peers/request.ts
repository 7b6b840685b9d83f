/** RPC between hosts on the control connection: one JSON request and one JSON answer, both limited in size. */

import { z } from "zod";
import { messageOf, toError } from "../../../protocol/errors.ts";
import { withMaskedNames } from "../../../protocol/layers.ts";
import { NAME_LENGTH_MAX, VBDS_MAX } from "../../../protocol/limits.ts";
import { PLAIN_NAME } from "../../../protocol/names.ts";
import type { Channel, Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";

const ERROR_LENGTH_MAX = 4096;

/** The id of a host or a VM. */
export const IdText = z.string().min(1).max(256);

/** The name of a VM or a disk. It becomes a part of paths and of command lines. */
const Name = z.string().max(NAME_LENGTH_MAX).regex(PLAIN_NAME);

/** The description of a VM that hosts send each other. */
export const DomainDescribed = z.strictObject({
  id: Name,
  name: Name,
  hypervisor: z.string().min(1).max(64),
  memoryBytes: z.int().min(0),
  config: z.string().max(1 << 20),
  vbds: z.array(z.strictObject({ name: Name, sizeBytes: z.int().min(0) })).max(VBDS_MAX),
});

/** The other host answered with a refusal; the message is its reason. */
export class HostRefusal extends Error {
  override readonly name = "HostRefusal";
}

export const Answer = z
  .strictObject({ answer: z.unknown() })
  .or(z.strictObject({ error: z.string().max(ERROR_LENGTH_MAX) }));

/** Answers other hosts' requests on `protocol`. An invalid request gets an error as its answer. */
export async function answerOn<Question>(
  network: Pick<Network, "handle">,
  { protocol, question }: { protocol: string; question: z.ZodType<Question> },
  answer: (peer: string, asked: Question) => Promise<unknown>,
): Promise<void> {
  await network.handle(protocol, async (channel) => {
    const reply = (frame: Uint8Array): Promise<unknown> =>
      answerOf(() => answer(channel.peer, question.parse(decodeJson(frame))));
    for await (const frame of channel.frames()) {
      // Mask the names of layer files: any member may ask, and they can appear in any plan, event or error.
      const text = withMaskedNames(JSON.stringify(await reply(frame)));
      await channel.send(new TextEncoder().encode(text));
    }
    await channel.close();
  });
}

/** Returns the result of `work`, or its error, as the answer to a request. */
export async function answerOf(work: () => Promise<unknown>): Promise<z.infer<typeof Answer>> {
  try {
    return { answer: (await work()) ?? null };
  } catch (error) {
    return { error: messageOf(error).slice(0, ERROR_LENGTH_MAX) };
  }
}

/**
 * Sends a request to the host and returns its answer, which the caller must check. Rejects with a HostRefusal, or when
 * the host cannot be reached.
 */
export async function askHost(
  links: Pick<Links, "connect">,
  { host, protocol }: { host: string; protocol: string },
  question: unknown,
  signal: AbortSignal,
): Promise<unknown> {
  const connection = await links.connect(host, protocol, signal);
  const channel = await connection.openEarly(protocol, signal);
  try {
    await channel.send(encodeJson(question), signal);
    const answer = Answer.parse(decodeJson(await firstFrame(channel, signal)));
    if ("error" in answer) throw new HostRefusal(answer.error);
    return answer.answer;
  } finally {
    // After the time limit, abort the channel: `close` would do nothing then, and leave it open on both hosts.
    if (signal.aborted) channel.abort(toError(signal.reason));
    else await channel.close(signal).catch(() => undefined);
  }
}

async function firstFrame(channel: Channel, signal: AbortSignal): Promise<Uint8Array> {
  for await (const frame of channel.frames(signal)) return frame;
  throw new Error("the peer gave no answer");
}

export function encodeJson(value: unknown): Uint8Array {
  return new TextEncoder().encode(JSON.stringify(value));
}

export function decodeJson(frame: Uint8Array): unknown {
  return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(frame));
}
