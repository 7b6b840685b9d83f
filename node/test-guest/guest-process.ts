/**
 * The program that runs one wasm VM: `guest-process <domain folder>`.
 *
 * A daemon starts it, and it outlives that daemon. Its output goes to the VM's log. When it is ready, it writes one
 * line of JSON to file descriptor 3, with the socket for a memory stream if it expects one.
 */

import { closeSync, writeSync } from "node:fs";
import { flushCompileCache } from "node:module";
import { basename, dirname } from "node:path";
import { z } from "zod";
import { messageOf, quietly } from "../../protocol/errors.ts";
import { DomainFolder } from "../hypervisors/domain-folder.ts";
import { HypervisorError } from "../hypervisors/errors.ts";
import type { VbdAttachment } from "../hypervisors/hypervisor.ts";
import { type Json, type RequestContext, serveControl } from "./control-socket.ts";
import { GuestDomain } from "./guest-domain.ts";
import type { BlockClient } from "./guest-runner.ts";
import { ReconnectingNbdClient } from "./reconnecting-client.ts";

const READY_FD = 3;

const Request = z.discriminatedUnion("op", [
  z.object({ op: z.literal("status") }),
  z.object({ op: z.literal("inspect") }),
  z.object({ op: z.literal("suspend") }),
  z.object({ op: z.literal("resume") }),
  z.object({ op: z.literal("resize"), sizesBytes: z.array(z.int().min(0)) }),
  z.object({ op: z.literal("shutdown") }),
  z.object({ op: z.literal("destroy") }),
  z.object({ op: z.literal("verify") }),
  z.object({ op: z.literal("migrate-out") }),
  z.object({ op: z.literal("cpu-time") }),
  z.object({
    op: z.literal("cap"),
    wish: z.object({ cores: z.number().positive(), gapMsMax: z.number().positive() }).optional(),
  }),
  z.object({ op: z.literal("freeze") }),
  z.object({ op: z.literal("thaw") }),
  z.object({ op: z.literal("cancel") }),
  z.object({ op: z.literal("loaded"), memoryBytes: z.int().min(0) }),
]);

async function handle(domain: GuestDomain, json: Json, { emit, closed }: RequestContext): Promise<Json> {
  const request = Request.parse(json);
  switch (request.op) {
    case "status":
      return { ...domain.status(), isPaused: domain.isPaused };
    case "inspect":
      return { figures: domain.inspect() };
    case "suspend":
      await domain.suspend();
      return {};
    case "resume":
      domain.resume();
      return {};
    case "resize":
      await domain.resize(request.sizesBytes);
      return {};
    case "shutdown":
      await domain.shutDown();
      return {};
    case "destroy":
      // No reply: when the connection ends, the caller knows that the process has ended.
      process.kill(process.pid, "SIGKILL");
      return {};
    case "verify":
      return { result: await domain.verify() };
    case "migrate-out": {
      const { streamPath, cancel } = await domain.migrateOut({
        onPass: (round) => emit({ event: "round", ...round }),
        onEnded: (ended) => emit({ event: "ended", ...ended }),
      });
      void closed.then(cancel);
      return { streamPath };
    }
    case "cpu-time":
      return { steppedMs: domain.steppedMs };
    case "cap":
      domain.cap(request.wish);
      return {};
    case "freeze":
      await domain.freeze();
      return { isPaused: domain.isPaused };
    case "thaw":
      await domain.thaw();
      return {};
    case "cancel":
      domain.cancel();
      return {};
    case "loaded":
      await domain.loaded(request.memoryBytes);
      return {};
  }
}

function ready(line: Json): void {
  // The daemon that started this process has ended; the next one finds the process through its folder.
  quietly(() => writeSync(READY_FD, `${JSON.stringify(line)}\n`));
  closeSync(READY_FD);
}

async function main(path: string): Promise<void> {
  const folder = new DomainFolder({ runDir: dirname(path), id: basename(path) });
  folder.writeProcess();
  process.on("uncaughtException", (error) => {
    console.error("guest process failed", error);
    folder.writeExit({ state: "crashed", detail: error.message });
    process.exit(1);
  });
  try {
    const file = await folder.domain();
    if (!file) throw new Error(`no domain.json in ${path}`);
    // Exit in a later turn of the event loop, so that a pending reply is sent first.
    const onEnd = (): void => void setImmediate(() => process.exit(0));
    const domain = new GuestDomain({ folder, file, connect: connectVbd, onEnd });
    await serveControl(folder.controlPath, (request, context) => handle(domain, request, context));
    const streamPath = await domain.begin();
    ready({ ok: true, pid: process.pid, streamPath });
    // Write the cache of compiled code now: a guest's process usually ends by a kill.
    flushCompileCache();
  } catch (error) {
    const reason = messageOf(error);
    folder.writeExit({ state: "crashed", detail: reason });
    const detail = { code: "HYPERVISOR_PROCESS_FAILED", reason };
    ready({ ok: false, error: error instanceof HypervisorError ? error.detail : detail });
    process.exit(1);
  }
}

await main(process.argv[2] ?? "");

/** Connects a guest process to a virtual disk: our NBD export on a unix socket. Reconnects without a time limit. */
function connectVbd({ name, sizeBytes, socketPath, exportName }: VbdAttachment): BlockClient {
  let isReported = false;
  return new ReconnectingNbdClient(
    { unixPath: socketPath },
    {
      exportName,
      sizeBytes,
      onStateChange: ({ state, error }) => {
        // Log only once per outage, which may last for days.
        if (error && !isReported) console.error(`disk ${name} ${state}: ${error.message}`);
        if (state === "connected" && isReported) console.error(`disk ${name} is connected again`);
        isReported = error !== undefined;
      },
    },
  );
}
