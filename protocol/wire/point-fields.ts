/**
 * Writes and reads recovery points and replication schedules. Migration and replication messages both use these fields.
 */

import { KEEP_MAX, LACKS_MAX, POINTS_LOST_MAX, SCHEDULES_MAX } from "../limits.ts";
import type { Message, Point, Schedule } from "../messages.ts";
import type { FieldReader, FieldWriter } from "./fields.ts";
import type { MessageBody } from "./message-body.ts";
import { GENERATION, ID_LENGTH_MAX } from "./shared-fields.ts";

const POSITIVE = { min: 1, max: Number.MAX_SAFE_INTEGER };
const FLAG = { min: 0, max: 1 };
const HOUR = { min: 0, max: 24 };
const RULES_MAX = 64;

type BodyOf<Type> = MessageBody<Extract<Message, { type: Type }>>;

export const CHOICES_BODY: BodyOf<"choices"> = {
  number: 0x8020,
  write({ choices }, to) {
    to.integer(choices.length);
    for (const { host, chosen, home } of choices)
      for (const id of [host, chosen, home]) to.name(id, ID_LENGTH_MAX);
    return undefined;
  },
  read: (from) => ({
    type: "choices",
    choices: Array.from({ length: from.integer("choices", { min: 0, max: SCHEDULES_MAX }) }, () => ({
      host: from.name("host", ID_LENGTH_MAX),
      chosen: from.name("chosen", ID_LENGTH_MAX),
      home: from.name("home", ID_LENGTH_MAX),
    })),
  }),
};

export const LACKS_BODY: BodyOf<"lacks"> = {
  number: 0x8021,
  bitmapSets: LACKS_MAX,
  write({ lacks }, to) {
    to.integer(lacks.length);
    for (const { host, point, blocks } of lacks) {
      to.name(host, ID_LENGTH_MAX);
      writePoint(point, to);
      to.bitmaps(blocks);
    }
    return undefined;
  },
  read: (from) => ({
    type: "lacks",
    lacks: Array.from({ length: from.integer("lacks", { min: 0, max: LACKS_MAX }) }, () => ({
      host: from.name("host", ID_LENGTH_MAX),
      point: readPoint(from),
      blocks: from.bitmaps("blocks"),
    })),
  }),
};

export const POINTS_LOST_BODY: BodyOf<"points-lost"> = {
  number: 0x8120,
  write({ points, reason }, to) {
    to.integer(points.length);
    for (const point of points) to.name(point, ID_LENGTH_MAX);
    to.text(reason);
    return undefined;
  },
  read(from) {
    const length = from.integer("points", { min: 1, max: POINTS_LOST_MAX });
    const points = Array.from({ length }, () => from.name("points", ID_LENGTH_MAX));
    return { type: "points-lost", points, reason: from.text("reason") };
  },
};

export function writePoint({ generation, number, atMs }: Point, to: FieldWriter): undefined {
  to.integer(generation);
  to.integer(number);
  to.integer(atMs);
}

export function readPoint(from: FieldReader): Point {
  const generation = from.integer("generation", GENERATION);
  return { generation, number: from.integer("number", POSITIVE), atMs: from.integer("atMs") };
}

export function writeSchedules(schedules: readonly Schedule[], to: FieldWriter): undefined {
  to.integer(schedules.length);
  for (const { host, everyMs = 0, keep = 0, quiesce, point, bandwidth = [] } of schedules) {
    to.name(host, ID_LENGTH_MAX);
    for (const value of [everyMs, keep, quiesce ? 1 : 0, point ? 1 : 0]) to.integer(value);
    if (point) writePoint(point, to);
    to.integer(bandwidth.length);
    for (const { bytesPerSecond, hours } of bandwidth) {
      to.integer(Math.ceil(bytesPerSecond));
      to.integer(hours ? 1 : 0);
      if (hours) for (const hour of [hours.from, hours.to]) to.integer(hour);
    }
  }
}

export function readSchedules(from: FieldReader): Schedule[] {
  return Array.from({ length: from.integer("schedules", { min: 0, max: SCHEDULES_MAX }) }, () => {
    const host = from.name("host", ID_LENGTH_MAX);
    const everyMs = from.integer("everyMs");
    const keep = from.integer("keep", { min: 0, max: KEEP_MAX });
    const quiesce = from.integer("quiesce", FLAG) === 1;
    const point = from.integer("point", FLAG) === 1 && readPoint(from);
    const bandwidth = Array.from({ length: from.integer("bandwidth", { min: 0, max: RULES_MAX }) }, () => {
      const bytesPerSecond = from.integer("bytesPerSecond", POSITIVE);
      if (from.integer("hours", FLAG) === 0) return { bytesPerSecond };
      return { bytesPerSecond, hours: { from: from.integer("from", HOUR), to: from.integer("to", HOUR) } };
    });
    return {
      host,
      ...(everyMs > 0 && { everyMs }),
      ...(keep > 0 && { keep }),
      ...(quiesce && { quiesce }),
      ...(point && { point }),
      ...(bandwidth.length > 0 && { bandwidth }),
    };
  });
}
