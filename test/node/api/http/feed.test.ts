import { once } from "node:events";
import { type IncomingMessage, request } from "node:http";
import { expect, test } from "vitest";
import type { ApiCall } from "../../../../node/contract/api.ts";
import { domainDetail, domainRow, progress, status } from "../samples.ts";
import { startTestHttp, type TestHttp } from "./test-http.ts";

type Told = { event: string; id: string; data: Record<string, unknown> };

/** Reads an event stream, one event at a time. */
class Reader {
  readonly #response: IncomingMessage;
  readonly #chunks: AsyncIterator<string>;
  #text = "";

  private constructor(response: IncomingMessage) {
    this.#response = response;
    response.setEncoding("utf8");
    this.#chunks = response[Symbol.asyncIterator]();
  }

  static async open({ port, tokens }: TestHttp, headers: Record<string, string> = {}): Promise<Reader> {
    const authorization = `Bearer ${tokens.view}`;
    const asked = request({
      port,
      host: "127.0.0.1",
      path: "/api/v1/events/stream",
      headers: { authorization, ...headers },
    });
    asked.end();
    const [response] = (await once(asked, "response")) as [IncomingMessage];
    expect(response.headers["content-type"]).toBe("text/event-stream");
    expect(response.headers["x-accel-buffering"]).toBe("no");
    return new Reader(response);
  }

  async next(event: string): Promise<Told> {
    for (;;) {
      const end = this.#text.indexOf("\n\n");
      if (end < 0) {
        const { done, value } = await this.#chunks.next();
        if (done) throw new Error(`the stream ended before ${event}`);
        this.#text += value;
        continue;
      }
      const lines = this.#text.slice(0, end).split("\n");
      this.#text = this.#text.slice(end + 2);
      const told = Object.fromEntries(lines.map((line) => line.split(/: (.*)/s, 2)));
      if (told.event === event) return { event, id: told.id!, data: JSON.parse(told.data!) };
    }
  }

  /** Resolves when the server has ended the stream. */
  async ended(): Promise<void> {
    while (!(await this.#chunks.next()).done);
  }

  close(): void {
    this.#response.destroy();
  }
}

test("the event stream sends every change, and sends a client that reconnects what it missed", async () => {
  const watching = Promise.withResolvers<ApiCall<"watch">["emit"]>();
  await using http = await startTestHttp({
    watch: (_, { emit, signal }) => {
      watching.resolve(emit);
      return new Promise((resolve) => signal.addEventListener("abort", () => resolve({ ended: true })));
    },
    status: () => status,
    show: () => ({ ...domainDetail, config: "secret" }),
  });
  const reader = await Reader.open(http);
  await reader.next("reset");
  expect((await reader.next("status")).data).toMatchObject({ sentence: "All is well." });
  const emit = await watching.promise;
  emit({ kind: "domain", at: status.at, domain: domainRow.id });
  const domain = await reader.next("domain");
  expect(domain.data).toMatchObject({ name: "web" });
  expect(domain.data).not.toHaveProperty("config");
  for (let iteration = 1; iteration <= 50; iteration++)
    http.migrations.note(domainRow.id, { ...progress, iteration });
  const first = await reader.next("happened");
  expect(first.data).toMatchObject({ kind: "migration", says: expect.stringContaining("began") });
  expect((await reader.next("migration")).data).toMatchObject({ progress: { iteration: 50 } });
  reader.close();
  http.member({ host: "beta", from: "alive", to: "dead" });
  const again = await Reader.open(http, { "last-event-id": first.id });
  expect((await again.next("happened")).data).toMatchObject({ says: "beta is silent", isWrong: true });
  again.close();
  const stranger = await Reader.open(http, { "last-event-id": "another-7" });
  await stranger.next("reset");
  stranger.close();
});

test("an event stream ends when its token is removed, and when its browser is signed out or was signed in too long", async () => {
  await using http = await startTestHttp({ status: () => status });
  const signIn = (): string => {
    const { code } = http.visitors.code({ caller: { kind: "user", name: "anna" }, role: "view" });
    return http.visitors.enter(code)!.token;
  };
  const open = (token: string): Promise<Reader> => Reader.open(http, { authorization: `Bearer ${token}` });
  const other = await open(http.tokens.operate);
  const removed = await open(http.tokens.view);
  await http.visitors.removeToken("grafana");
  await removed.ended();
  const leaving = signIn();
  const [left, ended, expired] = [await open(leaving), await open(signIn()), await open(signIn())];
  const headers = { authorization: `Bearer ${leaving}` };
  await http.ask("/api/v1/sessions/current", { method: "DELETE", headers });
  await left.ended();
  http.visitors.endSessions(http.visitors.sessions()[0]!.session);
  await ended.ended();
  http.clock.nowMs += 60 * 60_000 + 1;
  await expired.ended();
  expect(http.meter.streams).toBe(1);
  http.member({ host: "beta", from: "alive", to: "dead" });
  expect((await other.next("happened")).data).toMatchObject({ says: "beta is silent" });
  other.close();
});

test("the HTTP server opens at most 32 event streams at once", async () => {
  await using http = await startTestHttp({ status: () => status });
  const readers = await Promise.all(Array.from({ length: 32 }, () => Reader.open(http)));
  const refused = await http.ask("/api/v1/events/stream");
  expect(refused).toMatchObject({
    status: 503,
    headers: { "retry-after": "2" },
    json: { code: "HTTP_BUSY" },
  });
  for (const reader of readers) reader.close();
});
