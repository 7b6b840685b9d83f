/** Serves the consoles and logs of this host's guests to users of other hosts. */

import { once } from "node:events";
import { connect } from "node:net";
import { PassThrough } from "node:stream";
import { text } from "node:stream/consumers";
import { withStandardStreamsOnly } from "../../../storage/files/inherited-descriptors.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { Api, ApiCall, ApiHandlers, DomainDetail } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { consoleOf, type GuestConsole, logArguments } from "../../hypervisors/guest-console.ts";
import { startChild } from "../../system/child-process.ts";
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
        program("tail", await logArguments(shown, { ...params, dataDir: deps.dataDir })),
      ),
    console: (params, call) => serve(params, call, (shown) => openConsole(consoleOf(shown))),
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

async function openConsole(found: GuestConsole): Promise<Source> {
  if ("command" in found) {
    // `script` gives the hypervisor's program the terminal that it needs.
    const line = `exec ${found.command.join(" ")} "$SOJOURN_GUEST"`;
    return program("script", ["-qefc", line, "/dev/null"], {
      SHELL: "/bin/sh",
      SOJOURN_GUEST: found.knownAs,
    });
  }
  const socket = connect(found.socketPath);
  await once(socket, "connect");
  return { stream: new HeldStream(socket, socket), close: () => socket.destroy() };
}

/** Only a program with `terminalEnv` gets the user's input. It is ended when that input ends. */
async function program(
  name: string,
  args: readonly string[],
  terminalEnv?: Record<string, string>,
): Promise<Source> {
  // The program must not outlive a daemon that is killed: it would keep the console busy.
  const line = withStandardStreamsOnly("setpriv", ["--pdeathsig", "KILL", name, ...args]);
  const child = await startChild(...line, {
    stdio: [terminalEnv ? "pipe" : "ignore", "pipe", "pipe"],
    env: { ...process.env, ...terminalEnv },
  });
  let isEnded = false;
  const end = (): void => {
    isEnded = true;
    child.kill("SIGKILL");
  };
  // `script` would type Ctrl-D at the end of its input, which logs the guest's user out.
  const keys = new PassThrough().once("end", end);
  if (child.stdin !== null) keys.pipe(child.stdin.on("error", end), { end: false });
  const failure = Promise.all([once(child, "exit"), text(child.stderr!)]).then(([[code], said]) =>
    code === 0 || isEnded ? undefined : said.trim().slice(0, 1000) || `it has ended with exit code ${code}`,
  );
  const close = (): void => {
    end();
    child.stdout!.destroy();
  };
  return { stream: new HeldStream(child.stdout!, terminalEnv && keys), failure, close };
}
