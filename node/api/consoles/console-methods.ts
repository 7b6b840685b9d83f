/** Serves the consoles and logs of this host's guests to users of other hosts. */

import { once } from "node:events";
import { connect } from "node:net";
import { text } from "node:stream/consumers";
import { withStandardStreamsOnly } from "../../../storage/files/inherited-descriptors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { Api, ApiCall, ApiHandlers, DomainDetail } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { consoleOf, type GuestConsole, logArguments } from "../../hypervisors/guest-console.ts";
import { type Child, startChild } from "../../system/child-process.ts";
import { openPseudoTerminal } from "../../system/pseudo-terminal.ts";
import type { ApiDeps } from "../deps.ts";
import { showDomain } from "../domains/domain-detail.ts";
import { domainHere } from "../names.ts";
import { HeldStream } from "./held-stream.ts";

type Methods = "logs" | "console" | "read-stream" | "write-stream";

/** `failure` resolves after the stream's end, with the reason if the source has failed. */
type Source = { stream: HeldStream; failure?: Promise<string | undefined>; close(): void };

export function consoleHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  const streams = new Map<string, HeldStream>();
  const serve = async (
    { id, domain }: Api["console"]["params"],
    { emit, signal }: Pick<ApiCall<"console">, "emit" | "signal">,
    open: (shown: DomainDetail) => Promise<Source>,
  ): Promise<Api["console"]["result"]> => {
    const shown = await showDomain(deps, await domainHere(deps, domain));
    const opened = { domain: shown.id, name: shown.name };
    const { stream, failure, close } = await open(shown);
    streams.set(id, stream);
    try {
      emit(opened);
      // The user's leaving is the usual end, and no failure.
      const reason = await untilAborted(
        stream.readToEnd.then(() => failure),
        signal,
      ).catch(() => undefined);
      if (reason === undefined) return opened;
      throw new NodeError("CONSOLE_FAILED", { domain: shown.name, reason });
    } finally {
      streams.delete(id);
      close();
    }
  };
  return {
    logs: (params, call) =>
      serve(params, call, async (shown) =>
        openLog(await logArguments(shown, { ...params, dataDir: deps.dataDir })),
      ),
    console: (params, call) => serve(params, call, (shown) => openConsole(shown, consoleOf(shown))),
    "read-stream": async ({ id, offset }, { signal }) => {
      const bytes = await streams
        .get(id)
        ?.read(offset, signal)
        .catch(() => undefined);
      return bytes === undefined ? {} : { data: bytes.toString("base64") };
    },
    "write-stream": async ({ id, offset, data }) => {
      await streams.get(id)?.write(offset, data === undefined ? undefined : Buffer.from(data, "base64"));
      return {};
    },
  };
}

async function openLog(args: readonly string[]): Promise<Source> {
  // `tail` must not outlive a daemon that is killed.
  const watching = args.includes("-F") ? [`--pid=${process.pid}`] : [];
  const child = await startChild(...withStandardStreamsOnly("tail", [...watching, ...args]), {
    stdio: ["ignore", "pipe", "pipe"],
  });
  const close = (): void => {
    child.kill();
    child.stdout!.destroy();
  };
  return { stream: new HeldStream(child.stdout!), failure: failureOf(child), close };
}

async function openConsole({ name }: DomainDetail, found: GuestConsole): Promise<Source> {
  if ("socketPath" in found) {
    const socket = connect(found.socketPath);
    await once(socket, "connect");
    return { stream: new HeldStream(socket, socket), close: () => socket.destroy() };
  }
  const terminal = openPseudoTerminal();
  if (terminal === undefined)
    throw new NodeError("CONSOLE_FAILED", { domain: name, reason: "no pseudo-terminal is free" });
  const { path, output, keys } = terminal;
  const stream = new HeldStream(output, keys);
  const close = (): void => void output.destroy();
  // The first process of a session that opens a terminal is controlled by it.
  const line = withStandardStreamsOnly("sh", [
    "-c",
    'exec "$@" <>"$0" >&0',
    path,
    ...found.command,
    found.knownAs,
  ]);
  const child = await startChild(...line, { stdio: ["ignore", "ignore", "pipe"], detached: true }).catch(
    (error: unknown) => {
      close();
      throw error;
    },
  );
  keys.once("finish", close);
  const failure = failureOf(child).then((reason) => (keys.writableEnded ? undefined : reason));
  // A program that has failed may never have opened the terminal.
  void failure.then((reason) => reason !== undefined && close());
  return { stream, failure, close };
}

async function failureOf(child: Child): Promise<string | undefined> {
  const [[code], said] = await Promise.all([once(child, "exit"), text(child.stderr!)]);
  return code === 0 ? undefined : said.trim().slice(0, 1000) || "its program has ended";
}
