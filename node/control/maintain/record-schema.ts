/** Checks a maintenance record that comes from another host, or from the disk. */

import { z } from "zod";
import { type HostRecord, STEPS } from "../../../protocol/maintain/records.ts";
import { busyOptions } from "../../contract/fields.ts";
import { signedJsonReader } from "../cluster/signed-json.ts";

export const RECORD_PURPOSE = "sojourn maintain 1";

const Host = z.string().min(1).max(64);
/** An order's id becomes the name of a folder. */
const Id = z.string().regex(/^[0-9a-f]{16}$/);
const Ms = z.number().min(0).max(8e15);
const Words = z.string().max(1000);
const Failure = z.object({ says: Words, remedy: Words.exactOptional() });

const Order = z.object({
  id: Id,
  run: Id,
  atMs: Ms,
  hosts: z.array(Host),
  without: z.array(Host),
  accepted: z.array(Words),
  timeoutMs: Ms,
  busy: z.object(busyOptions.shape),
});

const Turn = z.object({
  order: Id,
  by: Host,
  run: Id,
  step: z.enum(STEPS),
  attempt: Id,
  timeoutMs: Ms,
  progressAtMs: Ms,
  bootId: Words.optional(),
  isRebootAsked: z.boolean().optional(),
  rebootRequests: z.int().min(0).optional(),
  isLate: z.boolean().optional(),
  failure: Failure.optional(),
  waitsFor: Failure.optional(),
  note: Words.optional(),
  vms: z.object({ done: z.int().min(0), all: z.int().min(0) }).optional(),
});

const Record = z.object({
  host: Host,
  seq: z.int().min(1),
  offered: Order.optional(),
  started: Order.optional(),
  accepted: z.object({ order: Id, by: Host }).optional(),
  turn: Turn.optional(),
  ended: z.array(Id),
});

export const readRecord = signedJsonReader<HostRecord>(Record, RECORD_PURPOSE);
