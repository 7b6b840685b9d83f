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
  // Keep the memory of the daemon's control process small. Nearly all its garbage is short-lived, and there is little
  // of it. So V8 need not enlarge its area for new objects (the young generation), which would cost 15 MiB and save
  // no time. The area for old objects grows in small steps, which saves another 3 MiB. Set both options before the
  // program is loaded, because loading already makes these areas grow.
  if (process.argv[2] === "up") {
    const { setFlagsFromString } = await import("node:v8");
    setFlagsFromString("--semi-space-growth-factor=1");
    setFlagsFromString("--optimize-for-size");
  }
  const { runCli } = await import("./cli/main.ts");
  await runCli(process.argv.slice(2));
} else {
  const { useNewerNode } = await import("./old-node.ts");
  const { fileURLToPath } = await import("node:url");
  useNewerNode(fileURLToPath(import.meta.url), NODE_MAJOR_MIN);
}
