import { closeSync, openSync, readlinkSync, writeFileSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { QmpClient } from "../../../../node/hypervisors/qmp/qmp-client.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import { hasQemu, type Qemu, QemuFolder } from "./qemu.ts";

let folder: QemuFolder;
beforeEach(() => {
  folder = new QemuFolder();
});
afterEach(() => folder.remove());

describe.skipIf(!hasQemu)("with a real QEMU", () => {
  let qemu: Qemu;
  let qmp: QmpClient;
  beforeEach(async () => {
    qemu = await folder.start();
    qmp = await QmpClient.connect(qemu.qmpPath);
  });
  afterEach(() => qmp.close());

  test("QEMU's greeting has the same version as its answer to a query", async () => {
    const { qemu: version } = await qmp.execute("query-version");
    expect(qmp.version).toEqual({ major: version.major, minor: version.minor, micro: version.micro });
    expect(qmp.version.major).toBeGreaterThan(5);
  });

  test("a QEMU that dies while a connection waits for it counts as absent", async () => {
    // QEMU serves one client at a time, so this connection waits in the socket's queue.
    const failure = QmpClient.connect(qemu.qmpPath).catch((error: unknown) => error);
    await qemu.kill();
    expect(await failure).toMatchObject({ code: "QMP_UNREACHABLE", detail: { isAbsent: true } });
  });

  test("QMP commands that are sent at once get their own answers", async () => {
    const [status, uuid, nodes] = await Promise.all([
      qmp.execute("query-status"),
      qmp.execute("query-uuid"),
      qmp.execute("query-named-block-nodes", { flat: true }),
    ]);
    expect(status.status).toBe("prelaunch");
    expect(uuid.UUID).toMatch(/^[0-9a-f-]{36}$/);
    expect(nodes).toEqual([]);
  });

  test("each file descriptor arrives with its own command, even behind one that fills the socket", async () => {
    const paths = ["one", "two"].map((name) => join(folder.path, name));
    for (const path of paths) writeFileSync(path, "");
    const fds = paths.map((path) => openSync(path, "r"));
    // This command is longer than the buffer of a socket, so it is sent in several parts.
    const long = qmp.execute("qom-get", { path: "/x".repeat(150_000), property: "type" });
    const passed = fds.flatMap((fd) => [qmp.executeWith(fd, "add-fd", {}), qmp.execute("query-status")]);
    await expect(long).rejects.toMatchObject({ code: "QMP_ERROR" });
    const answers = (await Promise.all(passed)).flatMap((answer) => ("fd" in answer ? [answer.fd] : []));
    expect(answers.map((fd) => readlinkSync(`/proc/${qemu.pid}/fd/${fd}`))).toEqual(paths);
    for (const fd of fds) closeSync(fd);
  });

  test("a refused QMP command fails with its name and QEMU's own words", async () => {
    await expect(qmp.execute("blockdev-del", { "node-name": "none-such" })).rejects.toMatchObject({
      code: "QMP_ERROR",
      detail: { command: "blockdev-del", class: "GenericError" },
      message: expect.stringContaining("none-such"),
    });
    expect((await qmp.execute("query-status")).running).toBe(false);
  });

  test("an event reaches those who began to wait for it before the command", async () => {
    const resumed = qmp.nextEvent("RESUME");
    const seen: string[] = [];
    const remove = qmp.onEvent(({ event }) => seen.push(event));
    await qmp.execute("cont");
    expect((await resumed).timestampMs).toBeGreaterThan(1.7e12);
    const stopped = qmp.nextEvent("STOP");
    remove();
    await qmp.execute("stop");
    await stopped;
    expect(seen).toEqual(["RESUME"]);
  });

  test("a wait for an event ends with its signal", async () => {
    const controller = new AbortController();
    const waiting = qmp.nextEvent("RESUME", { signal: controller.signal });
    controller.abort(new Error("enough"));
    await expect(waiting).rejects.toThrow("enough");
  });

  test("QEMU's death rejects every command and every wait, and all later commands", async () => {
    const lost = new Promise((resolve) => qmp.onLoss(resolve));
    const waiting = expect(qmp.nextEvent("STOP")).rejects.toMatchObject({ code: "QMP_CLOSED" });
    await qemu.kill();
    await waiting;
    await expect(lost).resolves.toMatchObject({ code: "QMP_CLOSED" });
    expect(qmp.isClosed).toBe(true);
    await expect(qmp.execute("query-status")).rejects.toMatchObject({
      code: "QMP_CLOSED",
      detail: { operation: "query-status", path: qemu.qmpPath },
    });
    await expect(QmpClient.connect(qemu.qmpPath)).rejects.toMatchObject({ code: "QMP_UNREACHABLE" });
  });

  test("a second client is told that another one has the QMP socket, and connects when that one has left", async () => {
    await expect(QmpClient.connect(qemu.qmpPath, { greetingTimeoutMs: 50 })).rejects.toMatchObject({
      code: "QMP_UNREACHABLE",
      message: expect.stringContaining("another client"),
    });
    qmp.close();
    const second = await QmpClient.connect(qemu.qmpPath);
    expect((await second.execute("query-status")).status).toBe("prelaunch");
    second.close();
  });
});

describe.skipIf(!hasQemu)("if several parts of the daemon use a QMP socket", () => {
  test("a QMP connection is shared until its last user releases it, and is replaced after a loss", async () => {
    const qemu = await folder.start();
    const connections = new QmpConnections();
    const [first, second] = await Promise.all([
      connections.acquire(qemu.qmpPath),
      connections.acquire(qemu.qmpPath),
    ]);
    expect(first.client).toBe(second.client);
    first.release();
    first.release();
    expect((await second.client.execute("query-status")).status).toBe("prelaunch");
    second.client.close();
    const third = await connections.acquire(qemu.qmpPath);
    expect(third.client).not.toBe(second.client);
    second.release();
    expect(third.client.isClosed).toBe(false);
    third.release();
    expect(await new Promise((resolve) => third.client.onLoss(resolve))).toMatchObject({
      code: "QMP_CLOSED",
    });
  });

  test("a QMP connection that could not be made is tried again for the next user", async () => {
    const connections = new QmpConnections();
    const path = join(folder.path, "none");
    for (let attempt = 0; attempt < 2; attempt++) {
      await expect(connections.acquire(path)).rejects.toMatchObject({ code: "QMP_UNREACHABLE" });
    }
  });
});

describe("with a peer that does not keep to QMP", () => {
  const GREETING =
    '{"QMP": {"version": {"qemu": {"major": 9, "minor": 0, "micro": 1}}, "capabilities": []}}\n';
  const servers: Server[] = [];
  afterEach(() => {
    for (const server of servers.splice(0)) server.close();
  });

  function answerTo(request: Buffer | string): string {
    const { id } = JSON.parse(request.toString()) as { id: string };
    return `${JSON.stringify({ return: {}, id })}\n`;
  }

  async function peer(serve: (socket: Socket) => void): Promise<string> {
    const path = join(folder.path, `peer-${servers.length}`);
    const server = createServer((socket) => {
      socket.on("error", () => {});
      serve(socket);
    });
    servers.push(server);
    await new Promise<void>((resolve) => server.listen(path, resolve));
    return path;
  }

  test.each([
    ["sends no JSON", "hello\n"],
    ["sends a list", "[]\n"],
    ["answers a command that was never sent", '{"return": {}}\n'],
    [
      "refuses a command without naming it",
      '{"error": {"class": "GenericError", "desc": "JSON parse error"}}\n',
    ],
    ["sends a line without an end", "x".repeat(2000)],
  ])("a QMP connection is refused when the peer %s", async (_what, words) => {
    const path = await peer((socket) => socket.write(words));
    await expect(QmpClient.connect(path, { lineSizeMax: 1000 })).rejects.toMatchObject({
      code: "QMP_BAD_PEER",
    });
  });

  test("a command that waits for its answer fails if the peer sends a line that is too long", async () => {
    const path = await peer((socket) => {
      socket.write(GREETING);
      socket.once("data", (request) => {
        socket.write(answerTo(request));
        socket.once("data", () => socket.write(`{"return": "${"x".repeat(2000)}`));
      });
    });
    const qmp = await QmpClient.connect(path, { lineSizeMax: 1000 });
    await expect(qmp.execute("query-status")).rejects.toMatchObject({
      code: "QMP_BAD_PEER",
      message: expect.stringContaining("1000"),
    });
  });

  test("QMP messages are read correctly in pieces, and several at once", async () => {
    const path = await peer((socket) => {
      socket.write(GREETING.slice(0, 20));
      socket.once("data", (request) => {
        const event = '{"event": "STOP", "timestamp": {"seconds": 1, "microseconds": 500}}';
        // First send a reply that belongs to an earlier client. The present client must ignore it.
        socket.write('{"return": {}, "id": "other-1"}\n');
        socket.write(answerTo(request));
        socket.once("data", (second) => socket.write(`${event}\n${answerTo(second)}`));
      });
      setImmediate(() => socket.write(GREETING.slice(20)));
    });
    const qmp = await QmpClient.connect(path);
    const stopped = qmp.nextEvent("STOP");
    expect(await qmp.execute("stop")).toEqual({});
    expect(await stopped).toEqual({ event: "STOP", data: {}, timestampMs: 1000.5 });
    qmp.close();
  });
});
