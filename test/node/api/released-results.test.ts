/** Compares the answers of the released version, field by field, with those of today. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, onTestFinished, test } from "vitest";
import { z } from "zod";
import { hostPaths } from "../../../node/config/host-paths.ts";
import { METHODS } from "../../../node/contract/methods.ts";
import { LevelMetadata } from "../../../storage/metadata/metadata.ts";
import { runSojourn } from "../cli/run-sojourn.ts";
import { releasedEvents, releasedOutputs, releasedResults } from "./released-schemas.ts";

type JsonSchema = z.core.JSONSchema.JSONSchema;

test.each(Object.entries(releasedResults))(
  "the result of %s has every field that the released version's had",
  (method, released) => {
    expect(lostFields(released, METHODS[method as keyof typeof releasedResults].result)).toEqual([]);
  },
);

test.each(Object.entries(releasedEvents))(
  "the events of %s have every field that the released version's had",
  (method, released) => {
    expect(lostFields(released, METHODS[method as keyof typeof releasedEvents].event)).toEqual([]);
  },
);

test("a field counts as lost if it is missing, may be absent now, or has another type or fewer values", () => {
  const released = z.object({
    row: z.array(z.object({ a: z.string(), b: z.number(), c: z.number(), d: z.enum(["x", "y"]) })),
  });
  const today = z.strictObject({
    row: z.array(z.strictObject({ b: z.int().exactOptional(), c: z.string(), d: z.enum(["x", "z"]) })),
  });
  expect(lostFields(released, today)).toEqual([
    ".row[].a is missing",
    ".row[].b may be absent",
    ".row[].c is string and not number",
    ".row[].d is never y",
  ]);
});

test("commands without a daemon print every field of JSON that the released version printed", async () => {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-released-"));
  onTestFinished(() => rm(folder, { recursive: true, force: true }));
  const dataDir = ["--data-dir", join(folder, "data")];
  // `repair` needs the records that a daemon has made.
  const metadata = await LevelMetadata.open({ folder: hostPaths(join(folder, "data")).metadata });
  await metadata.close();
  const args: Record<keyof typeof releasedOutputs, readonly string[]> = {
    init: ["init", ...dataDir],
    "init --reference": ["init", "--reference"],
    doctor: ["doctor", ...dataDir],
    "setup --xen": ["setup", "--xen", "--root", join(folder, "root"), "--program", "/usr/bin/sojourn"],
    repair: ["repair", ...dataDir],
  };
  for (const [command, released] of Object.entries(releasedOutputs)) {
    const { stdout } = await runSojourn([...args[command as keyof typeof args], "--json"]);
    const { error } = released.safeParse(JSON.parse(stdout));
    expect(error && z.prettifyError(error), command).toBeUndefined();
  }
});

/** Returns what a reader of the released version's answers would miss in today's. */
function lostFields(released: z.ZodType, today: z.ZodType): string[] {
  const [before, now] = [released, today].map((schema) => z.toJSONSchema(schema) as JsonSchema);
  return compare(before!, now!, "");
}

function compare(released: JsonSchema, today: JsonSchema, path: string): string[] {
  const [before, now] = [variantsOf(released), variantsOf(today)];
  if (before !== undefined && now !== undefined) {
    return before.flatMap((variant) => {
      const kind = kindOf(variant);
      const same = now.find((each) => kindOf(each) === kind);
      return same === undefined ? [`${path} is never ${kind}`] : compare(variant, same, `${path}(${kind})`);
    });
  }
  const [type, typeNow] = [typeOf(released), typeOf(today)];
  if (type !== typeNow) return [`${path} is ${typeNow} and not ${type}`];
  const values = (today.enum ?? []) as unknown[];
  const lost = (released.enum ?? []).filter((value) => !values.includes(value));
  return [
    ...lost.map((value) => `${path} is never ${value}`),
    ...(released.items === undefined
      ? []
      : compare(released.items as JsonSchema, today.items as JsonSchema, `${path}[]`)),
    ...Object.entries(released.properties ?? {}).flatMap(([name, field]) => {
      const fieldNow = today.properties?.[name];
      if (fieldNow === undefined) return [`${path}.${name} is missing`];
      if (released.required?.includes(name) && !today.required?.includes(name))
        return [`${path}.${name} may be absent`];
      return compare(field as JsonSchema, fieldNow as JsonSchema, `${path}.${name}`);
    }),
  ];
}

function variantsOf({ anyOf, oneOf }: JsonSchema): JsonSchema[] | undefined {
  return (anyOf ?? oneOf) as JsonSchema[] | undefined;
}

/** Names a variant of a union by the value of its field `kind`. */
function kindOf({ properties }: JsonSchema): unknown {
  return (properties?.kind as JsonSchema | undefined)?.const;
}

function typeOf({ type }: JsonSchema): JsonSchema["type"] {
  return type === "integer" ? "number" : type;
}
