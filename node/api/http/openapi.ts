/** Makes the description of the HTTP interface in OpenAPI 3.1 from the table of routes. */

import { z } from "zod";
import { CustodyReport } from "../../contract/schemas/custody.ts";
import { DomainRow, DomainRowState, ReplicaSummary } from "../../contract/schemas/domains.ts";
import { MemberRow, Revocation } from "../../contract/schemas/hosts.ts";
import {
  Forecast,
  HistoryRow,
  HopReport,
  MigrationSummary,
  PlanRow,
  Progress,
} from "../../contract/schemas/migrations.ts";
import { Happening, Migration } from "../../contract/schemas/records.ts";
import { Status, StatusProblem } from "../../contract/schemas/status.ts";
import { VERSION } from "../../version.ts";
import { Problem } from "./problem.ts";
import { PathPart, type Route } from "./route.ts";

type Json = Record<string, unknown>;

const COMPONENTS = "#/components/schemas/";

export function openApi(routes: readonly Route[], basePath: string): Json {
  const deps = new Deps();
  const paths: Record<string, Json> = {};
  for (const route of routes) {
    const operations = (paths[`${basePath}${route.path}`] ??= {});
    operations[route.verb] = operationOf(route, deps);
  }
  return {
    openapi: "3.1.1",
    info: {
      title: "Sojourn",
      version: VERSION,
      description: "Moves running VMs, local disks and all, between hosts that share nothing but a network.",
      license: { name: "Apache 2.0", identifier: "Apache-2.0" },
    },
    servers: [{ url: "/" }],
    paths,
    components: {
      schemas: deps.components(),
      securitySchemes: { token: { type: "http", scheme: "bearer" } },
    },
  };
}

function operationOf({ verb, path, role, summary, query, body, answers }: Route, deps: Deps): Json {
  const pathNames = [...path.matchAll(/\{(\w+)\}/g)].map((match) => match[1]!);
  const parameters = [
    ...pathNames.map((name) => ({ name, in: "path", required: true, schema: deps.input(PathPart) })),
    ...Object.entries(query?.shape ?? {}).map(([name, schema]) => {
      const { description, ...rest } = deps.input(schema as z.ZodType);
      return { name, in: "query", ...(description !== undefined && { description }), schema: rest };
    }),
  ];
  const operationId = [verb, ...path.split("/").slice(1)].join("-").replaceAll(/[{}]/g, "");
  return {
    operationId,
    summary,
    ...(parameters.length > 0 && { parameters }),
    ...(body !== undefined && {
      requestBody: { required: true, content: { "application/json": { schema: deps.input(body) } } },
    }),
    responses: {
      ...Object.fromEntries(
        Object.entries(answers).map(([code, schema]) => [code, answerOf(schema, operationId, deps)]),
      ),
      default: {
        description: "It was not done, and why",
        content: { "application/problem+json": { schema: deps.output(Problem, "Problem") } },
      },
    },
    security: role === "none" ? [] : [{ token: [] }],
    "x-role": role,
  };
}

function answerOf(schema: z.ZodType | undefined, id: string, deps: Deps): Json {
  if (schema === undefined) return { description: "Done" };
  return { description: "Done", content: { "application/json": { schema: deps.output(schema, id) } } };
}

/**
 * The schemas that have a name of their own in the description, because several answers contain them or clients refer
 * to them.
 */
const NAMED = {
  CustodyReport,
  DomainRow,
  DomainRowState,
  Forecast,
  Happening,
  HistoryRow,
  HopReport,
  MemberRow,
  Migration,
  MigrationSummary,
  PlanRow,
  Problem,
  Progress,
  ReplicaSummary,
  Revocation,
  Status,
  // Released under this name.
  Want: StatusProblem,
};

/**
 * Turns the routes' schemas into JSON Schema. The schemas of answers become components, which several routes can
 * refer to.
 */
class Deps {
  readonly #schemas = z.registry<{ id: string }>();

  constructor() {
    for (const [id, schema] of Object.entries(NAMED)) this.#schemas.add(schema, { id });
  }

  input(schema: z.ZodType): Json {
    return bare(z.toJSONSchema(schema, { io: "input", unrepresentable: "any", override: plain }));
  }

  /** Returns a reference to the schema. The schema gets the name `id`, unless it has a name already. */
  output(schema: z.ZodType, id: string): Json {
    if (!this.#schemas.has(schema)) this.#schemas.add(schema, { id });
    return { $ref: `${COMPONENTS}${this.#schemas.get(schema)!.id}` };
  }

  /** Returns all schemas that were given to `output`. Call it last. */
  components(): Record<string, Json> {
    const uri = (id: string): string => `${COMPONENTS}${id}`;
    const { schemas } = z.toJSONSchema(this.#schemas, { uri, override: tolerant });
    return Object.fromEntries(Object.entries(schemas).map(([id, schema]) => [id, bare(schema)]));
  }
}

type Override = { jsonSchema: z.core.JSONSchema.BaseSchema };

/** Lets answers contain fields that are not in the schema, because a later version may add some. */
function tolerant(made: Override): void {
  if (made.jsonSchema.additionalProperties === false) delete made.jsonSchema.additionalProperties;
  plain(made);
}

/** Removes parts of the JSON Schema that tell a reader nothing. */
function plain({ jsonSchema }: Override): void {
  if (jsonSchema.format === "date-time") delete jsonSchema.pattern;
  if (jsonSchema.maximum === Number.MAX_SAFE_INTEGER) delete jsonSchema.maximum;
  delete jsonSchema.readOnly;
}

function bare({ $schema: _, $id: __, "~standard": ___, ...rest }: Json): Json {
  return rest;
}
