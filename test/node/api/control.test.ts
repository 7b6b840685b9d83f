import { once } from "node:events";
import { mkdtemp, rename, rm, stat, writeFile } from "node:fs/promises";
import { connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { describe, expect, test } from "vitest";
import { ControlServer } from "../../../node/api/server.ts";
import type { ApiHandlers, MigrationSummary } from "../../../node/contract/api.ts";
import { ControlClient } from "../../../node/contract/client.ts";
import { ApiError } from "../../../node/errors/control-errors.ts";
import { hopReport, hostInfo, progress } from "./samples.ts";
import { handlersOf, startTestDaemon } from "./test-daemon.ts";

const silentLog = { debug() {}, info() {}, warn() {}, error() {} };
const noAudit = { begin: () => () => undefined };

function clientOf(daemon: { socketPath: string }): Promise<ControlClient> {
  return ControlClient.connect({ socketPath: daemon.socketPath });
}

/** Reads everything that the server sends until it closes the connection. Returns the parsed lines. */
async function readToEnd(socket: Socket): Promise<unknown[]> {
  const chunks: Buffer[] = [];
  socket.on("data", (chunk: Buffer) => chunks.push(chunk));
  // Ignore errors: if the server ends the connection before it has read everything, the client sees a reset.
  socket.on("error", () => undefined);
  if (!socket.closed) await once(socket, "close");
  const lines = Buffer.concat(chunks).toString().split("\n").filter(Boolean);
  return lines.map((line) => JSON.parse(line) as unknown);
}

describe("through the control socket", () => {
  test("an API call reaches its handler with its parameters, and returns the handler's result", async () => {
    await using daemon = await startTestDaemon({
      show: ({ domain }) => Promise.reject(new Error(domain)),
      start: ({ domain }) => ({ domain: "id-1", name: domain, state: "running" }),
    });
    const client = await clientOf(daemon);
    expect(await client.call("start", { domain: "web" })).toEqual({
      domain: "id-1",
      name: "web",
      state: "running",
    });
    await client.close();
  });

  test("an API call delivers its events in order before its result", async () => {
    await using daemon = await startTestDaemon({
      migrate: (_, { emit }) => {
        for (let iteration = 1; iteration <= 100; iteration++) emit({ ...progress, iteration });
        return hopReport;
      },
    });
    const client = await clientOf(daemon);
    const seen: number[] = [];
    const report = await client.call(
      "migrate",
      { domain: "web", to: "beta" },
      { onEvent: (event) => seen.push(event.iteration) },
    );
    expect(report).toEqual(hopReport);
    expect(seen).toEqual(Array.from({ length: 100 }, (_, index) => index + 1));
    await client.close();
  });

  test("an API call is answered while an earlier one on the same connection still runs", async () => {
    const release = Promise.withResolvers<void>();
    await using daemon = await startTestDaemon({
      migrate: async () => {
        await release.promise;
        return hopReport;
      },
      info: () => hostInfo,
    });
    const client = await clientOf(daemon);
    const migration = client.call("migrate", { domain: "web", to: "beta" });
    expect(await client.call("info", {})).toEqual(hostInfo);
    release.resolve();
    expect(await migration).toEqual(hopReport);
    await client.close();
  });

  test("a failed API call has the code, message, remedy, details and exit code of the handler's error", async () => {
    const body = {
      code: "NODE_NO_SUCH_DOMAIN",
      message: "no VM is called web",
      remedy: "see `sojourn list`",
      detail: { domain: "web" },
      exitCode: 1,
    };
    await using daemon = await startTestDaemon({ stop: () => Promise.reject(new ApiError(body)) });
    const client = await clientOf(daemon);
    const error = await client.call("stop", { domain: "web" }).catch((cause: unknown) => cause);
    expect(error).toBeInstanceOf(ApiError);
    expect((error as ApiError).toBody()).toEqual(body);
    await client.close();
  });

  test("a failed API call has its error code even if the error's details cannot be written as JSON", async () => {
    const circle: { self?: unknown } = {};
    circle.self = circle;
    const details: Record<string, unknown>[] = [{ offset: 2n ** 60n, vbd: "root" }, circle];
    const body = { code: "NODE_TEST", message: "no", exitCode: 3 };
    await using daemon = await startTestDaemon({
      info: () => Promise.reject(new ApiError({ ...body, detail: details.shift()! })),
    });
    const client = await clientOf(daemon);
    for (const detail of [{ offset: "1152921504606846976", vbd: "root" }, {}]) {
      const error = await client.call("info", {}).catch((cause: unknown) => cause);
      expect((error as ApiError).toBody()).toEqual({ ...body, detail });
    }
    await client.close();
  });

  test("an API call that fails by a bug returns the code INTERNAL, and the log has the whole error", async () => {
    const fault = new TypeError("undefined is not a VM");
    await using daemon = await startTestDaemon({
      info: () => {
        throw fault;
      },
    });
    const client = await clientOf(daemon);
    await expect(client.call("info", {})).rejects.toMatchObject({ code: "INTERNAL", exitCode: 1 });
    expect(daemon.logged).toEqual([
      { level: "error", message: "control handler failed", fields: { method: "info", error: fault } },
    ]);
    await client.close();
  });

  test("an API call that its client aborts ends there at once, and the connection stays usable", async () => {
    await using daemon = await startTestDaemon({
      migrate: () => new Promise(() => undefined),
      info: () => hostInfo,
    });
    const client = await clientOf(daemon);
    const leave = new AbortController();
    const call = client.call("migrate", { domain: "web", to: "beta" }, { signal: leave.signal });
    leave.abort(new Error("enough"));
    await expect(call).rejects.toThrow("enough");
    expect(await client.call("info", {})).toEqual(hostInfo);
    await client.close();
  });
});

describe("in a call to the daemon", () => {
  const vbds = [{ name: "root", sizeBytes: 4096 }];
  const good = { name: "web", hypervisor: "wasm", memoryBytes: 65_536, vbds, config: "{}" };
  const refused: readonly [what: string, method: string, params: unknown, complaint: string][] = [
    ["an empty name", "show", { domain: "" }, "domain:"],
    ["an unknown key", "show", { domain: "web", force: true }, "force"],
    ["a number for a name", "show", { domain: 7 }, "domain:"],
    ["no parameters although one is needed", "show", undefined, "domain:"],
    ["a name that leads out of the VM's folder", "create", { ...good, name: "../web" }, "name:"],
    ["half a byte of memory", "create", { ...good, memoryBytes: 0.5 }, "memoryBytes:"],
    ["two disks with the same name", "create", { ...good, vbds: [...vbds, ...vbds] }, "two disks"],
    ["a disk with neither a size nor a path", "create", { ...good, vbds: [{ name: "root" }] }, "vbds.0:"],
    [
      "a disk of 20 TiB",
      "create",
      { ...good, vbds: [{ name: "root", sizeBytes: 20 * 2 ** 40 }] },
      "vbds.0.sizeBytes: a disk has at most 16TiB",
    ],
    [
      "a relative path of a disk",
      "create",
      { ...good, vbds: [{ name: "root", path: "disk" }] },
      "vbds.0.path:",
    ],
    [
      "a disk with both a path and a size",
      "create",
      { ...good, vbds: [{ ...vbds[0], path: "/disk" }] },
      "vbds.0:",
    ],
    ["settings that are not JSON", "create", { ...good, config: "{" }, "config:"],
    [
      "zero iterations",
      "migrate",
      { domain: "web", to: "b", options: { iterationsMax: 0 } },
      "iterationsMax",
    ],
  ];

  test.each(refused)(
    "an API call with %s is refused before the handler of %s runs",
    async (_, method, params, complaint) => {
      await using daemon = await startTestDaemon({});
      const client = await clientOf(daemon);
      const call = client.call(method as "show", params as { domain: string });
      await expect(call).rejects.toMatchObject({
        code: "CONTROL_BAD_PARAMS",
        message: expect.stringContaining(complaint),
        exitCode: 2,
      });
      expect(daemon.logged).toEqual([]);
      await client.close();
    },
  );

  test("valid parameters of `create` reach the handler unchanged", async () => {
    const created: unknown[] = [];
    await using daemon = await startTestDaemon({
      create: (params) => {
        created.push(params);
        return { domain: "id-1", name: params.name, state: "running" };
      },
    });
    const client = await clientOf(daemon);
    await client.call("create", good);
    expect(created).toEqual([good]);
    await client.close();
  });
});

describe("with hostile input", () => {
  const hostile: readonly [what: string, bytes: string | Uint8Array, complaint: string][] = [
    ["text", "GET / HTTP/1.1\r\n", "not JSON"],
    ["bytes that are not UTF-8", Uint8Array.of(0x22, 0xff, 0x22, 0x0a), "not JSON"],
    ["an array", "[]\n", "not an object"],
    ["null", "null\n", "not an object"],
    ["a request without an id", '{"method":"info"}\n', "id is not"],
    ["an id that is not an integer", '{"id":1.5,"method":"info"}\n', "id is not"],
    ["a request without a method", '{"id":1}\n', "method is not"],
    ["a method of 65 characters", `{"id":1,"method":"${"x".repeat(65)}"}\n`, "longer than 64"],
    ["a line over 1 MiB", "x".repeat((1 << 20) + 1), "longer than 1048576"],
  ];

  test.each(hostile)(
    "the control server answers %s with one error, and closes the connection",
    async (_, bytes, complaint) => {
      await using daemon = await startTestDaemon({});
      const socket = connect(daemon.socketPath);
      socket.write(bytes);
      expect(await readToEnd(socket)).toEqual([
        {
          id: null,
          error: expect.objectContaining({
            code: "CONTROL_BAD_REQUEST",
            message: expect.stringContaining(complaint),
            exitCode: 2,
          }),
        },
      ]);
    },
  );

  test.each(["constructor", "__proto__", "toString", "format-disks"])(
    "the control server refuses the unknown method %s, and keeps the connection",
    async (method) => {
      await using daemon = await startTestDaemon({ info: () => hostInfo });
      const client = await clientOf(daemon);
      await expect(client.call(method as "info", {})).rejects.toMatchObject({
        code: "CONTROL_UNKNOWN_METHOD",
      });
      expect(await client.call("info", {})).toEqual(hostInfo);
      await client.close();
    },
  );

  test("the control server reads a request that arrives in single bytes", async () => {
    await using daemon = await startTestDaemon({ info: () => hostInfo });
    const socket = connect(daemon.socketPath);
    await once(socket, "connect");
    for (const byte of Buffer.from('{"id":9,"method":"info"}\n')) {
      await new Promise<void>((resolve) => socket.write(Uint8Array.of(byte), () => resolve()));
    }
    const [answer] = (await once(socket, "data")) as [Buffer];
    expect(JSON.parse(answer.toString())).toEqual({ id: 9, result: hostInfo });
    socket.destroy();
  });

  test("the control server refuses the 65th simultaneous request of a connection, and answers the others", async () => {
    const release = Promise.withResolvers<void>();
    await using daemon = await startTestDaemon({
      info: async () => {
        await release.promise;
        return hostInfo;
      },
    });
    const client = await clientOf(daemon);
    const calls = Array.from({ length: 65 }, () => client.call("info", {}));
    await expect(calls[64]).rejects.toMatchObject({ code: "CONTROL_TOO_MANY_REQUESTS" });
    release.resolve();
    expect(await Promise.all(calls.slice(0, 64))).toHaveLength(64);
    await client.close();
  });

  test("the control server drops events for a client that does not read, but never the result", async () => {
    const emitted = Promise.withResolvers<void>();
    const count = 40_000;
    await using daemon = await startTestDaemon({
      migrate: (_, { emit }) => {
        for (let iteration = 1; iteration <= count; iteration++) emit({ ...progress, iteration });
        emitted.resolve();
        return hopReport;
      },
    });
    const socket = connect(daemon.socketPath);
    socket.write('{"id":1,"method":"migrate","params":{"domain":"web","to":"beta"}}\n');
    await emitted.promise;
    let text = "";
    for await (const chunk of socket) {
      text += String(chunk);
      if (text.endsWith("\n") && text.includes('"result"')) break;
    }
    const lines = text.trimEnd().split("\n");
    expect(lines.length).toBeLessThan(count);
    expect(lines.length).toBeGreaterThan(100);
    expect(JSON.parse(lines.at(-1)!)).toEqual({ id: 1, result: hopReport });
  });
});

describe("when a client disconnects", () => {
  test("the control server aborts the signals of that client's calls, and of no other client's", async () => {
    const signals: AbortSignal[] = [];
    const entered = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const migrate: ApiHandlers["migrate"] = (_, { signal }) => {
      entered[signals.push(signal) - 1]!.resolve();
      return new Promise(() => undefined);
    };
    await using daemon = await startTestDaemon({ migrate });
    const [leaving, staying] = [await clientOf(daemon), await clientOf(daemon)];
    const left = leaving.call("migrate", { domain: "web", to: "beta" }).catch((cause: unknown) => cause);
    await entered[0]!.promise;
    const stayed = staying.call("migrate", { domain: "db", to: "beta" }).catch((cause: unknown) => cause);
    await entered[1]!.promise;
    const aborted = once(signals[0]!, "abort");
    await leaving.close();
    await aborted;
    expect(await left).toMatchObject({ code: "CONTROL_CONNECTION_LOST", exitCode: 4 });
    expect(signals[1]!.aborted).toBe(false);
    await staying.close();
    await stayed;
  });

  test("the control server lets a migration finish that the client has started", async () => {
    const entered = Promise.withResolvers<(event: MigrationSummary) => void>();
    const work = Promise.withResolvers<void>();
    const gone = Promise.withResolvers<void>();
    const finished = Promise.withResolvers<string>();
    await using daemon = await startTestDaemon({
      migrate: async (_, { emit, signal }) => {
        signal.addEventListener("abort", () => gone.resolve());
        entered.resolve(emit);
        await work.promise;
        finished.resolve("the migration is done");
        return hopReport;
      },
    });
    const client = await clientOf(daemon);
    const call = client.call("migrate", { domain: "web", to: "beta" }).catch(() => undefined);
    const emit = await entered.promise;
    await client.close();
    await gone.promise;
    emit(progress);
    work.resolve();
    expect(await finished.promise).toBe("the migration is done");
    await call;
  });
});

describe("at its start and stop", () => {
  test("the control server's socket can be opened only by the daemon's user", async () => {
    await using daemon = await startTestDaemon({});
    expect((await stat(daemon.socketPath)).mode & 0o777).toBe(0o600);
    expect((await stat(dirname(daemon.socketPath))).mode & 0o777).toBe(0o700);
  });

  test("the control server answers waiting calls with an error, removes its socket, and can be stopped twice", async () => {
    const entered = Promise.withResolvers<void>();
    await using daemon = await startTestDaemon({
      verify: () => {
        entered.resolve();
        return new Promise(() => undefined);
      },
    });
    const client = await clientOf(daemon);
    const call = client.call("verify", { domain: "web" }).catch((cause: unknown) => cause);
    await entered.promise;
    await Promise.all([daemon.server.stop(), daemon.server.stop()]);
    expect(await call).toMatchObject({ code: "CONTROL_STOPPING" });
    await expect(stat(daemon.socketPath)).rejects.toMatchObject({ code: "ENOENT" });
    await expect(client.call("info", {})).rejects.toMatchObject({ code: "CONTROL_CONNECTION_LOST" });
  });

  test("a control server that was never started stops without an error", async () => {
    const server = new ControlServer(
      { handlers: handlersOf({}), log: silentLog, audit: noAudit },
      { socketPath: "/nowhere/api.sock" },
    );
    await expect(server.stop()).resolves.toBeUndefined();
  });

  test("a control server that is started twice listens once", async () => {
    await using daemon = await startTestDaemon({ info: () => hostInfo });
    await daemon.server.start();
    const client = await clientOf(daemon);
    expect(await client.call("info", {})).toEqual(hostInfo);
    await client.close();
  });

  test("the control server replaces the socket file of a dead daemon", async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-control-"));
    const socketPath = join(folder, "api.sock");
    // Leave a socket file behind on which no process listens, as after a crash. Node deletes the socket file of a
    // server that closes. So first move the file to a path that Node does not know.
    const dead = createServer();
    dead.listen(join(folder, "dead.sock"));
    await once(dead, "listening");
    await rename(join(folder, "dead.sock"), socketPath);
    dead.close();
    await once(dead, "close");
    expect((await stat(socketPath)).isSocket()).toBe(true);

    const server = new ControlServer(
      { handlers: handlersOf({ info: () => hostInfo }), log: silentLog, audit: noAudit },
      { socketPath },
    );
    await server.start();
    const client = await ControlClient.connect({ socketPath });
    expect(await client.call("info", {})).toEqual(hostInfo);
    await client.close();
    await server.stop();
    await rm(folder, { recursive: true });
  });

  test("the control server refuses to start on the socket of a running daemon, which keeps working", async () => {
    await using daemon = await startTestDaemon({ info: () => hostInfo });
    const second = new ControlServer(
      { handlers: handlersOf({}), log: silentLog, audit: noAudit },
      { socketPath: daemon.socketPath },
    );
    await expect(second.start()).rejects.toMatchObject({
      code: "CONTROL_SOCKET_IN_USE",
      message: expect.stringContaining("another daemon answers"),
    });
    await second.stop();
    const client = await clientOf(daemon);
    expect(await client.call("info", {})).toEqual(hostInfo);
    await client.close();
  });

  test("the control server does not delete a file in its socket's place that is no socket", async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-control-"));
    const socketPath = join(folder, "precious");
    await writeFile(socketPath, "data");
    const server = new ControlServer(
      { handlers: handlersOf({}), log: silentLog, audit: noAudit },
      { socketPath },
    );
    await expect(server.start()).rejects.toMatchObject({ code: "CONTROL_BAD_SOCKET_PATH" });
    expect((await stat(socketPath)).size).toBe(4);
    await rm(folder, { recursive: true });
  });

  test("the control server refuses a socket path that is longer than the system allows", async () => {
    const socketPath = `/tmp/${"x".repeat(103)}`;
    const server = new ControlServer(
      { handlers: handlersOf({}), log: silentLog, audit: noAudit },
      { socketPath },
    );
    await expect(server.start()).rejects.toMatchObject({
      code: "CONTROL_BAD_SOCKET_PATH",
      message: expect.stringContaining("108 bytes"),
    });
  });
});

describe("without a working daemon", () => {
  test("an API client without a daemon gets an error with the socket, and `sojourn up` as the remedy", async () => {
    const socketPath = join(tmpdir(), "sojourn-nobody.sock");
    await expect(ControlClient.connect({ socketPath })).rejects.toMatchObject({
      code: "CONTROL_NO_DAEMON",
      message: expect.stringContaining(socketPath),
      remedy: expect.stringContaining("sojourn up"),
    });
  });

  test("an API client's calls end with CONTROL_BAD_RESPONSE if the daemon's answer is no JSON", async () => {
    const folder = await mkdtemp(join(tmpdir(), "sojourn-control-"));
    const socketPath = join(folder, "api.sock");
    const liar = createServer((socket) => void socket.end("what?\n"));
    liar.listen(socketPath);
    await once(liar, "listening");
    const client = await ControlClient.connect({ socketPath });
    await expect(client.call("info", {})).rejects.toMatchObject({ code: "CONTROL_BAD_RESPONSE" });
    await client.close();
    liar.close();
    await rm(folder, { recursive: true });
  });
});
