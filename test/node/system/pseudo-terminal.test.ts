import { spawn } from "node:child_process";
import { once } from "node:events";
import { expect, test } from "vitest";
import { openPseudoTerminal } from "../../../node/system/pseudo-terminal.ts";

test("a program gets the keys, a flood of them blocks nothing, and the program ends with its terminal", async () => {
  const { path, output, keys } = openPseudoTerminal()!;
  const script =
    'exec <>"$0" >&0; test -t 0 && read word && stty raw -echo && echo "got $word" && exec sleep 60';
  const child = spawn("sh", ["-c", script, path], { detached: true, stdio: "ignore" });
  let said = "";
  output.on("data", (bytes) => (said += bytes));
  keys.write("hello\n");
  while (!said.includes("got hello")) await once(output, "data");
  const flooded = new Promise((resolve) => keys.write(Buffer.alloc(1 << 20), resolve));
  output.destroy();
  expect(await once(child, "exit")).toEqual([null, "SIGHUP"]);
  await flooded;
});
