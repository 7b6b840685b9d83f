/**
 * The routes that change something: start, shut down, migrate, cancel. If the client disconnects, the work continues.
 * If the client repeats a request, nothing is done a second time.
 */

import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import type { Migration as MigrationRow } from "../../contract/api.ts";
import { METHODS } from "../../contract/methods.ts";
import { Migration } from "../../contract/schemas/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { CallError, HttpError } from "./problem.ts";
import { type Asked, type Reply, type Route, route } from "./route.ts";

const command = { role: "operate" } as const;
const generation = METHODS.start.params.shape.generation;
/** If a command takes longer than this, the request is answered with 202, and the command continues. */
const PATIENCE_MS = 10_000;

const Power = z.discriminatedUnion("state", [
  z.strictObject({ state: z.literal("running"), generation }),
  z.strictObject({
    state: z.literal("shutoff"),
    force: z.boolean().describe("end the guest at once, like a power cut").exactOptional(),
    generation,
  }),
]);

/** The result of `start` has all fields of the results of `stop` and `destroy`. */
const Powered = METHODS.start.result.extend({
  notes: z.array(z.string()).readonly().describe("what the user has to know").exactOptional(),
});

export function commandRoutes({ apiPath }: { apiPath: string }): Route[] {
  const at = (status: number, migration: MigrationRow): Reply => {
    return { status, body: migration, headers: { location: `${apiPath}/migrations/${migration.id}` } };
  };
  return [
    route({
      ...command,
      verb: "put",
      path: "/domains/{domain}/power",
      body: Power,
      summary: "Start a VM, or shut it down",
      answers: { 200: Powered, 202: Powered },
      run: ({ path: { domain = "" }, body, call }) => power(domain, body, call),
    }),
    route({
      ...command,
      verb: "put",
      path: "/domains/{domain}/copy-hint",
      summary: "Whether `status` reminds of it while the VM has no replica on a second host",
      body: z.strictObject({ shown: z.boolean() }),
      answers: { 200: METHODS["put-away"].result },
      run: async ({ path: { domain = "" }, body: { shown }, call }) => {
        return { status: 200, body: await call("put-away", { domain, back: shown }) };
      },
    }),
    route({
      ...command,
      verb: "post",
      path: "/domains/{domain}/acknowledge",
      summary: "End the notices about the VM's last failover and its last failed migration",
      body: z.strictObject({}),
      answers: { 200: METHODS.acknowledge.result },
      run: async ({ path: { domain = "" }, call }) => ({
        status: 200,
        body: await call("acknowledge", { domain }),
      }),
    }),
    route({
      ...command,
      verb: "post",
      path: "/migrations",
      body: METHODS.migrate.params.omit({ anywhere: true }),
      summary: "Move a VM to another host",
      answers: { 200: Migration, 202: Migration },
      run: async ({ body, call }) => {
        const running = await runningMigration(body, call);
        if (running !== undefined) return at(200, running);
        return at(202, await migrationOf(await begin(body, call), call));
      },
    }),
    route({
      ...command,
      verb: "post",
      path: "/migrations/{migration}/cancel",
      body: z.strictObject({}),
      summary: "Cancel a migration; answers when it is certain that the VM stays where it is",
      answers: { 200: Migration },
      run: async ({ path: { migration = "" }, call }) => {
        const { domain, name, state, domainIs, toName } = await migrationOf(migration, call);
        if (state === "completed" || domainIs === "at-destination") {
          throw new CallError(new NodeError("MIGRATION_TOO_LATE", { domain: name, host: toName }).toBody());
        }
        if (state === "running" || state === "undecided")
          await call("cancel", { domain, anywhere: true }, { isDetached: true });
        return { status: 200, body: await migrationOf(migration, call) };
      },
    }),
  ];
}

async function power(domain: string, request: z.infer<typeof Power>, call: Asked["call"]): Promise<Reply> {
  const { id, name, state, ...found } = await call("show", { domain });
  const { generation: asked = found.generation } = request;
  const done = { domain: id, name, state };
  if (state === request.state && asked === found.generation) return { status: 200, body: done };
  const params = { domain: id, generation: asked };
  const isCut = request.state === "shutoff" && request.force === true;
  const work = isCut
    ? call("destroy", params, { isDetached: true })
    : call(
        request.state === "running" ? "start" : "stop",
        { ...params, anywhere: true },
        { isDetached: true },
      );
  const waiting = Promise.withResolvers<undefined>();
  const timer = setTimeout(() => waiting.resolve(undefined), PATIENCE_MS);
  try {
    const result = await Promise.race([work, waiting.promise]);
    if (result !== undefined) return { status: 200, body: result };
    return { status: 202, body: { ...done, notes: [unfinishedNote(name, request.state)] } };
  } finally {
    clearTimeout(timer);
    work.catch(() => undefined);
  }
}

function unfinishedNote(name: string, state: z.infer<typeof Power>["state"]): string {
  const work = state === "running" ? "start" : "shutdown";
  const check = `check ${toType`sojourn show ${name}`} and \`sojourn status\``;
  return `the ${work} of ${name} goes on, so its warnings and errors are not known yet; ${check}`;
}

type Wish = z.infer<typeof METHODS.migrate.params>;

/**
 * Returns the VM's running migration to the requested host. Throws MIGRATION_BUSY if it goes to another host. Returns
 * undefined if none runs, or if the request has the wrong generation (`migrate` then refuses it).
 */
async function runningMigration({ domain, to, generation: asked }: Wish, call: Asked["call"]) {
  const running = (await call("migrations", {})).find((migration) => {
    return (migration.domain === domain || migration.name === domain) && migration.state === "running";
  });
  if (running === undefined) return undefined;
  if (asked !== undefined && asked !== (await call("show", { domain })).generation) return undefined;
  const target = (await call("members", {})).find(({ host, hostName }) => host === to || hostName === to);
  if (running.toName === (target?.hostName ?? to)) return running;
  throw new CallError(
    new NodeError("MIGRATION_BUSY", { domain: running.name, migration: running.id }).toBody(),
  );
}

/** Starts the migration. Resolves with its id as soon as the migration runs or waits for its turn. */
function begin(request: Wish, call: Asked["call"]): Promise<string> {
  const begun = Promise.withResolvers<string>();
  const onEvent = ({ migration }: { migration: string }): void => begun.resolve(migration);
  call("migrate", { ...request, anywhere: true }, { isDetached: true, onEvent }).then(onEvent, begun.reject);
  return begun.promise;
}

async function migrationOf(id: string, call: Asked["call"]): Promise<MigrationRow> {
  const found = (await call("migrations", {})).find((migration) => migration.id === id);
  if (found === undefined) throw new HttpError("HTTP_NOT_FOUND", "this host knows no migration with this id");
  return found;
}
