#!/usr/bin/env node
/**
 * Starts the program. If the Node that runs this file is too old, starts the program again with the newer Node that
 * came with the package. So old versions of Node must be able to read this file and `old-node.ts`, but no other one.
 */

/**
 * The oldest major Node version that can run Sojourn. `engines` in package.json allows older versions, because the
 * package installs a newer Node.
 */
const NODE_MAJOR_MIN = 24;

if (Number.parseInt(process.versions.node, 10) >= NODE_MAJOR_MIN) {
  const { runCli } = await import("./cli/main.ts");
  await runCli(process.argv.slice(2));
} else {
  const { useNewerNode } = await import("./old-node.ts");
  const { fileURLToPath } = await import("node:url");
  useNewerNode(fileURLToPath(import.meta.url), NODE_MAJOR_MIN);
}
