/**
 * Writes down the program's whole interface, one fact a line: what people's scripts can rely on. `record.ts` does so for
 * a released version, and `interface.test.ts` compares it with today's.
 *
 *     result list[].state = running      a value that a field of an answer may have
 *     result list[].name always          a field that is never absent
 *     param migrate.to needed            a parameter without which the request is refused
 *     command migrate --bandwidth=       an option that has a value
 */

import { join } from "node:path";
import type { Command } from "commander";
import type { z } from "zod";

type Schema = Record<string, unknown>;
type Direction = "input" | "output";
type OpenApi = { paths: Record<string, Record<string, Schema>>; components: { schemas: Schema } };

/** Returns the interface of the sources in `root`. `openApi` is the description that their HTTP server publishes. */
export async function interfaceLines(root: string, openApi: unknown): Promise<string[]> {
  const [{ API_METHODS, methodOf }, { NodeConfigSchema }, { NODE_ERRORS }, { buildProgram }, zod] =
    await Promise.all([
      load<typeof import("../../node/contract/methods.ts")>(root, "node/contract/methods.ts"),
      load<typeof import("../../node/config/config.ts")>(root, "node/config/config.ts"),
      load<typeof import("../../node/errors/errors.ts")>(root, "node/errors/errors.ts"),
      load<typeof import("../../node/cli/main.ts")>(root, "node/cli/main.ts"),
      import("zod"),
    ]);
  const ofAll = (kind: string, io: Direction, schemas: Readonly<Record<string, z.ZodType>>): string[] =>
    Object.entries(schemas).flatMap(([name, schema]) => {
      const described = zod.z.toJSONSchema(schema, { io, unrepresentable: "any" }) as Schema;
      return new Fields(io).lines(described, `${kind} ${name}`);
    });
  const schemasOf = (part: "params" | "result" | "event"): Record<string, z.ZodType> =>
    Object.fromEntries(
      API_METHODS.flatMap((method) => {
        const schema = methodOf(method)[part];
        return schema === undefined ? [] : [[method, schema]];
      }),
    );
  const up = await buildProgram(["up", "--help"]);
  const all = await buildProgram([]);
  const lines = [
    ...ofAll("param", "input", schemasOf("params")),
    ...ofAll("result", "output", schemasOf("result")),
    ...ofAll("event", "output", schemasOf("event")),
    ...ofAll("setting", "input", { "": NodeConfigSchema }),
    ...Object.entries(NODE_ERRORS).map(([code, { exitCode }]) => `error ${code} exit ${exitCode}`),
    ...all.commands.flatMap((command) => commandLines(command, "command")),
    ...up.commands.flatMap((command) => commandLines(command, "command")),
    ...httpLines(openApi as OpenApi),
  ];
  return [...new Set(lines)].sort();
}

/**
 * Returns the facts of a released version that do not hold any more. Today's interface may answer more, and accept more;
 * it may not need more.
 */
export function brokenLines(released: readonly string[], today: readonly string[]): string[] {
  const [before, now] = [new Set(released), new Set(today)];
  const lost = released.filter((line) => {
    if (line.endsWith(" needed") || now.has(line)) return false;
    // Functions read the settings' many forms, and the schema cannot tell them: only the names are compared.
    const [setting] = /^setting [^ []+/.exec(line) ?? [];
    return setting === undefined || !today.some((each) => each.startsWith(`${setting} `));
  });
  const isOld = (field: string): boolean => released.some((line) => line.startsWith(`${field} `));
  const needed = today.filter((line) => {
    if (!line.endsWith(" needed") || before.has(line)) return false;
    // A field may be needed in something that is itself new.
    return isOld(line.replace(/[. ][^. ]+ needed$/, ""));
  });
  return [...lost.map((line) => `lost: ${line}`), ...needed.map((line) => `new: ${line}`)];
}

/** Loads a module of the version in `root`, whose types are taken to be today's. */
async function load<Module>(root: string, path: string): Promise<Module> {
  return (await import(join(root, path))) as Module;
}

function commandLines(command: Command, path: string): string[] {
  const here = `${path} ${command.name()}`;
  return [
    here,
    ...command.aliases().map((alias) => `${path} ${alias}`),
    ...command.options.flatMap((option) => {
      const isFlag = !option.required && !option.optional;
      return [
        `${here} ${option.long}${isFlag ? "" : "="}`,
        ...(option.short === undefined ? [] : [`${here} ${option.short}`]),
        ...(option.mandatory ? [`${here} ${option.long} needed`] : []),
      ];
    }),
    ...command.registeredArguments.flatMap(({ required, variadic }, index) => [
      `${here} argument ${index + 1}`,
      ...(variadic ? [`${here} any number of arguments`] : []),
      ...(required ? [`${here} ${index + 1} needed`] : []),
    ]),
    ...command.commands.flatMap((each) => commandLines(each, here)),
  ];
}

function httpLines({ paths, components }: OpenApi): string[] {
  const [input, output] = [new Fields("input"), new Fields("output")];
  const schemas = Object.entries(components.schemas).flatMap(([name, schema]) =>
    output.lines(schema as Schema, `http schema ${name}`),
  );
  const answers = Object.entries(paths).flatMap(([path, operations]) =>
    Object.entries(operations).flatMap(([verb, operation]) => {
      const here = `http ${verb} ${path}`;
      const {
        parameters = [],
        requestBody,
        responses = {},
      } = operation as {
        parameters?: { name: string; in: string; required?: boolean; schema: Schema }[];
        requestBody?: { content: Record<string, { schema: Schema }> };
        responses?: Record<string, { content?: Record<string, { schema?: Schema }> }>;
      };
      return [
        here,
        ...parameters.flatMap((each) => [
          ...input.lines(each.schema, `${here} ${each.in} ${each.name}`),
          ...(each.required ? [`${here} ${each.in} ${each.name} needed`] : []),
        ]),
        ...Object.values(requestBody?.content ?? {}).flatMap(({ schema }) =>
          input.lines(schema, `${here} body`),
        ),
        ...Object.entries(responses).flatMap(([status, { content = {} }]) => [
          `${here} answer ${status}`,
          ...Object.entries(content).flatMap(([type, { schema }]) => [
            `${here} answer ${status} ${type}`,
            ...(schema === undefined ? [] : output.lines(schema, `${here} answer ${status}`)),
          ]),
        ]),
      ];
    }),
  );
  return [...schemas, ...answers];
}

/** Writes down the fields of a JSON schema. */
class Fields {
  readonly #io: Direction;

  constructor(io: Direction) {
    this.#io = io;
  }

  lines(schema: Schema, path: string): string[] {
    if (typeof schema.$ref === "string") return [`${path} is ${schema.$ref.split("/").at(-1)}`];
    const variants = [schema.anyOf, schema.oneOf, schema.allOf].flatMap((each) => (each ?? []) as Schema[]);
    const types = [schema.type ?? []].flat().map((type) => (type === "integer" ? "number" : type));
    const values = schema.const === undefined ? ((schema.enum ?? []) as unknown[]) : [schema.const];
    const needed = (schema.required ?? []) as string[];
    const fields = Object.entries((schema.properties ?? {}) as Record<string, Schema>);
    const others = schema.additionalProperties;
    const hasForm = variants.length + types.length + values.length > 0;
    return [
      ...variants.flatMap((variant) => this.lines(variant, `${path}${kindOf(variant)}`)),
      ...(hasForm ? [] : [`${path} anything`]),
      ...types.map((type) => `${path} ${type}`),
      ...values.map((value) => `${path} = ${JSON.stringify(value)}`),
      ...(schema.items === undefined ? [] : this.lines(schema.items as Schema, `${path}[]`)),
      ...fields.flatMap(([name, field]) => this.lines(field, `${path}.${name}`)),
      ...needed.map((name) => `${path}.${name} ${this.#io === "output" ? "always" : "needed"}`),
      ...(typeof others === "object" ? this.lines(others as Schema, `${path}{}`) : []),
    ];
  }
}

/** Tells variants apart whose field `kind` has one value. */
function kindOf({ properties }: Schema): string {
  const kind = (properties as Record<string, Schema> | undefined)?.kind?.const;
  return kind === undefined ? "" : `(${kind})`;
}

type Family = {
  name: string;
  type: string;
  samples: readonly { labels: Readonly<Record<string, string>> }[];
};

export function metricLines(families: readonly Family[]): string[] {
  const lines = families.flatMap(({ name, type, samples }) => [
    `metric ${name} ${type}`,
    ...samples.flatMap(({ labels }) => Object.keys(labels).map((label) => `metric ${name} {${label}}`)),
  ]);
  return [...new Set(lines)].sort();
}
