import { afterEach, beforeEach, describe, expect, test } from "vitest";
import type { ApiCall } from "../../../../node/contract/api.ts";
import { API_METHODS, methodOf } from "../../../../node/contract/methods.ts";
import { COMMANDS_PROTOCOL } from "../../../../node/control/commands/frames.ts";
import { decodeJson, encodeJson } from "../../../../node/control/peers/request.ts";
import { NodeError } from "../../../../node/errors/errors.ts";
import { hopReport, progress } from "../../api/samples.ts";
import { ANNA, CommandHosts } from "./hosts.ts";

const started = { domain: "id-of-web", name: "web", state: "running" } as const;
const move = { domain: "web", to: "gamma" };

let hosts: CommandHosts;
beforeEach(() => {
  hosts = new CommandHosts();
});
afterEach(() => hosts[Symbol.dispose]());

/**
 * Starts alpha and beta. The domain `web` is on beta, and alpha knows that. Beta records the requests that it gets.
 */
async function stage({ isAllowed = true } = {}) {
  const asked: unknown[] = [];
  const ended = Promise.withResolvers<typeof hopReport>();
  const begun = Promise.withResolvers<void>();
  const beta = await hosts.start("beta", {
    handlers: {
      start: (params, { caller }) => {
        asked.push({ params, caller });
        return started;
      },
      migrate: (params, { emit }: ApiCall<"migrate">) => {
        asked.push(params);
        emit(progress);
        begun.resolve();
        return ended.promise;
      },
    },
  });
  const alpha = await hosts.start("alpha", { placed: { web: "beta" } });
  if (isAllowed) await beta.allow(alpha);
  return { alpha, beta, asked, ended, begun: begun.promise };
}

describe("if a domain is on another host", () => {
  test.each(["alpha", "beta"] as const)(
    "no command passes if %s knows that the other is too old",
    async (newer) => {
      const { asked, ...both } = await stage();
      both[newer].gap = { older: "the other", newer, oldest: "0.6.0", version: "0.7.0" };
      expect(await both.alpha.type("start", { domain: "web" })).toMatchObject({
        error: { code: "HOST_TOO_OLD" },
      });
      expect([asked, both.beta.audited]).toEqual([[], []]);
    },
  );

  test("a command is carried out on the domain's host, returns its result, and is in both hosts' audit logs", async () => {
    const { alpha, beta, asked, ended } = await stage();
    const events: unknown[] = [];
    const answer = alpha.type("migrate", { ...move, generation: 3 }, (event) => {
      events.push(event);
      ended.resolve(hopReport);
    });
    expect(await answer).toEqual({ result: hopReport });
    expect(events).toEqual([progress]);
    expect(asked).toEqual([{ domain: "id-of-web", to: "gamma", generation: 3 }]);
    expect(alpha.migrations.newest("id-of-web")).toMatchObject({ state: "completed", report: hopReport });
    expect(beta.audited).toMatchObject([
      {
        caller: { kind: "host", name: "alpha", user: "anna" },
        from: "alpha",
        change: "migrate",
        result: "done",
      },
    ]);
    expect(alpha.audited).toMatchObject([{ caller: ANNA, from: "local", change: "migrate", result: "done" }]);
  });

  test("a command is refused unless the domain's host allows it, and both hosts' audit logs have the refusal", async () => {
    const { alpha, beta, asked } = await stage({ isAllowed: false });
    const refused = {
      error: { code: "COMMANDS_NOT_TAKEN", remedy: expect.stringContaining("`sojourn allow alpha` on beta") },
    };
    expect(await alpha.type("start", { domain: "web" })).toMatchObject(refused);
    await beta.allow(alpha, ["migrate", "cancel"]);
    expect(await alpha.type("start", { domain: "web" })).toMatchObject(refused);
    expect(asked).toEqual([]);
    for (const { audited } of [alpha, beta]) {
      expect(audited).toMatchObject([
        { result: "failed" },
        { result: "failed", error: { code: "COMMANDS_NOT_TAKEN" } },
      ]);
    }
  });

  test("the right to all commands does not include the right to give a maintenance order", async () => {
    const beta = await hosts.start("beta", { handlers: { "maintain-order": () => ({}) } });
    const alpha = await hosts.start("alpha");
    const give = () =>
      alpha.sender.send("beta", { method: "maintain-order", params: { order: "1" }, by: "anna" });
    await beta.allow(alpha);
    await expect(give()).rejects.toMatchObject({ code: "MAINTAIN_NOT_ALLOWED" });
    await beta.allowed.allow({ ...beta.allowed.all()[0]!, commands: ["maintain"] });
    expect(await give()).toEqual({});
  });

  test("a command is carried out once, even if the connection is lost before the answer", async () => {
    const { alpha, asked, ended, begun } = await stage();
    const answer = alpha.type("migrate", move);
    await begun;
    alpha.cut();
    ended.resolve(hopReport);
    expect(await answer).toEqual({ result: hopReport });
    expect(asked).toHaveLength(1);
  });

  test("a command waits for its answer for hours, even if the connection is lost now and then", async () => {
    const { alpha, asked, ended, begun } = await stage();
    const answer = alpha.type("migrate", move);
    await begun;
    for (let hour = 0; hour < 2; hour++) {
      alpha.cut();
      await expect.poll(() => alpha.network.connections()).toHaveLength(1);
      alpha.aheadMs += 3_600_000;
    }
    ended.resolve(hopReport);
    expect(await answer).toEqual({ result: hopReport });
    expect(asked).toHaveLength(1);
  });

  test("a command is not repeated after the domain's host has restarted, and its outcome is unknown", async () => {
    const { alpha, beta, asked, begun } = await stage();
    const answer = alpha.type("migrate", move);
    await begun;
    await beta.restart();
    alpha.cut();
    expect(await answer).toMatchObject({ error: { code: "COMMAND_UNANSWERED", exitCode: 4 } });
    expect(asked).toHaveLength(1);
    expect(alpha.migrations.newest("id-of-web")).toMatchObject({ state: "undecided" });
  });

  test("a command follows a domain that has moved on to a third host", async () => {
    const gamma = await hosts.start("gamma", { handlers: { start: () => started } });
    const away = new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host: "gamma" });
    const beta = await hosts.start("beta", {
      placed: { web: "gamma" },
      handlers: { start: () => Promise.reject(away) },
    });
    const alpha = await hosts.start("alpha", { placed: { web: "beta" } });
    await beta.allow(alpha);
    expect(await alpha.type("start", { domain: "web" })).toMatchObject({
      error: { code: "COMMANDS_NOT_TAKEN" },
    });
    await gamma.allow(alpha);
    expect(await alpha.type("start", { domain: "web" })).toEqual({ result: started });
  });

  test("a command is carried out here if the domain has come here meanwhile", async () => {
    const away = new NodeError("DOMAIN_ELSEWHERE", { domain: "web", host: "alpha" });
    const beta = await hosts.start("beta", {
      placed: { web: "alpha" },
      handlers: { start: () => Promise.reject(away) },
    });
    const alpha = await hosts.start("alpha", { placed: { web: "beta" }, handlers: { start: () => started } });
    await beta.allow(alpha);
    expect(await alpha.type("start", { domain: "web" })).toEqual({ result: started });
  });

  test("`cancel` means the migration that this host has not finished, not one of the domain's new host", async () => {
    const late = new NodeError("MIGRATION_TOO_LATE", { domain: "web", host: "beta" });
    const alpha = await hosts.start("alpha", {
      placed: { web: "beta" },
      isLeaving: true,
      handlers: { cancel: () => Promise.reject(late) },
    });
    expect(await alpha.type("cancel", { domain: "web" })).toMatchObject({
      error: { code: "MIGRATION_TOO_LATE" },
    });
  });

  test("`bandwidth` needs the right to migrate on the domain's host, and limits the migration there", async () => {
    const limited = { domain: "id-of-web", name: "web", migration: "m" };
    const beta = await hosts.start("beta", { handlers: { bandwidth: () => limited } });
    const alpha = await hosts.start("alpha", { placed: { web: "beta" } });
    await beta.allow(alpha, ["cancel"]);
    const request = { domain: "web", bandwidth: [{ bytesPerSecond: 1 << 20 }] };
    expect(await alpha.type("bandwidth", request)).toMatchObject({ error: { code: "COMMANDS_NOT_TAKEN" } });
    await beta.allow(alpha, ["migrate"]);
    expect(await alpha.type("bandwidth", request)).toEqual({ result: limited });
  });

  test("the result of a newer host is accepted without the fields that this version does not know", async () => {
    const beta = await hosts.start("beta", { handlers: { start: () => ({ ...started, colour: "blue" }) } });
    const alpha = await hosts.start("alpha", { placed: { web: "beta" } });
    await beta.allow(alpha);
    expect(await alpha.type("start", { domain: "web" })).toEqual({ result: started });
  });

  test("a command is sent to the domain's host only if the client asks for that", async () => {
    // Scripts for earlier versions rely on this.
    const { alpha, asked } = await stage();
    const call = { caller: ANNA, from: "local", emit: () => undefined, signal: new AbortController().signal };
    const answer = await alpha.dispatcher.answer({ method: "start", params: { domain: "web" } }, call);
    expect(answer).toHaveProperty("error");
    expect(asked).toEqual([]);
  });
});

describe("when another host sends commands", () => {
  /** Sends beta a message that no daemon would send, on a connection that alpha has opened. */
  async function say(from: Awaited<ReturnType<typeof stage>>["alpha"], ...questions: object[]) {
    const connection = await from.network.dial("/memory/beta/p2p/beta");
    const channel = await connection.open(COMMANDS_PROTOCOL);
    const frames = channel.frames();
    const answers: Record<string, unknown>[] = [];
    for (const question of questions) {
      const { ticket } = answers.findLast((answer) => answer.say === "ticket") ?? {};
      await channel.send(encodeJson({ ticket, ...question }));
      answers.push(decodeJson((await frames.next()).value!) as Record<string, unknown>);
    }
    await connection.close();
    return answers.at(-1)!;
  }

  test.each(["try", "end-try", "try-every"])(
    "a host that may only start domains cannot ask for %s",
    async (method) => {
      const { alpha, beta } = await stage({ isAllowed: false });
      await beta.allow(alpha, ["start"]);
      const command = { ask: "do", method, params: { domain: "web" }, by: "root" };
      expect(await say(alpha, { ask: "ticket" }, command)).toMatchObject({
        error: { code: "COMMANDS_NOT_TAKEN", detail: { command: "migrate" } },
      });
    },
  );

  test.each(API_METHODS.filter((method) => methodOf(method).forwarded === undefined))(
    "another host cannot ask for %s, whatever it is allowed to do",
    async (method) => {
      const { alpha, beta } = await stage();
      const command = { ask: "do", method, params: { host: "gamma" }, by: "root" };
      expect(await say(alpha, { ask: "ticket" }, command)).toMatchObject({
        say: "error",
        error: { code: "CONTROL_BAD_REQUEST" },
      });
      expect(beta.audited).toEqual([]);
    },
  );

  test("another host cannot use the rights that this host has on a third one", async () => {
    const ordered: unknown[] = [];
    const gamma = await hosts.start("gamma", {
      handlers: { start: (params) => ordered.push(params) as never },
    });
    const beta = await hosts.start("beta", { placed: { web: "gamma" } });
    const alpha = await hosts.start("alpha");
    await beta.allow(alpha);
    await gamma.allow(beta);
    const command = { ask: "do", method: "start", params: { domain: "web", anywhere: true }, by: "root" };
    expect(await say(alpha, { ask: "ticket" }, command)).toMatchObject({ say: "error" });
    expect(ordered).toEqual([]);
  });

  test("another host gets the drain notes of this host, and not those of a third one", async () => {
    const gamma = await hosts.start("gamma");
    const beta = await hosts.start("beta");
    const alpha = await hosts.start("alpha");
    await beta.allow(alpha);
    await gamma.allow(beta);
    await gamma.note({ domain: "id-of-db", name: "db" });
    const command = { ask: "do", method: "drained", params: { host: "gamma" }, by: "root" };
    expect(await say(alpha, { ask: "ticket" }, command)).toEqual({ say: "result", result: [] });
  });

  test("another host's command is not carried out if it was on its way for more than a minute", async () => {
    const { alpha, beta, asked } = await stage();
    const { ticket } = await say(alpha, { ask: "ticket" });
    beta.aheadMs = 61_000;
    const command = { ask: "do", ticket, method: "start", params: { domain: "web" }, by: "root" };
    expect(await say(alpha, command)).toEqual({ say: "forgotten" });
    expect(asked).toEqual([]);
  });

  test("another host cannot use a ticket that a third one was given", async () => {
    const { alpha, beta, asked } = await stage();
    const gamma = await hosts.start("gamma");
    await beta.allow(gamma);
    const { ticket } = await say(alpha, { ask: "ticket" });
    const command = { ask: "do", ticket, method: "start", params: { domain: "web" }, by: "root" };
    expect(await say(gamma, command)).toEqual({ say: "forgotten" });
    expect(asked).toEqual([]);
  });

  test("another host that is not allowed cannot fill the audit log with its attempts", async () => {
    const { alpha, beta } = await stage({ isAllowed: false });
    for (let n = 0; n < 50; n++) {
      expect(await alpha.type("start", { domain: "web" })).toMatchObject({
        error: { code: "COMMANDS_NOT_TAKEN" },
      });
    }
    expect(beta.audited).toHaveLength(20);
  });
});
