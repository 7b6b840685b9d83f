/**
 * What users install: each program of ours in one file, with what it needs of others and nothing that it does not
 * load. A thousand modules of which a third is used cost a daemon 25 MiB and half of its start.
 */

import { defineConfig } from "rolldown";
import { builtinModules } from "./node/package/builtin-modules.ts";
import { pageBuild } from "./node/page/build.ts";

/** What every command loads, with what that needs. A chunk of all commands would load the modules of Node that only few use. */
const COMMON =
  /\/(protocol\/(errors|units)|storage\/errors|node\/(errors|contract\/client|config\/socket-path|system\/(sizes|lines|rpc|escaped-json)))\b/;
const COMMANDS =
  /\/node\/cli\/(main|commands?|output|early-options|other-words|overview|fitting-table|format|progress)\.ts$|\/node_modules\/commander\//;

/** The tests build into a folder of their own. */
const DIST = process.env.SOJOURN_DIST ?? "dist";

/** Names stay: they are in stack traces, which operators send. */
const MINIFY = { compress: true, mangle: false, codegen: true };

export const program = defineConfig({
  plugins: [builtinModules],
  input: {
    // They lie beside one another, and find each other by these names.
    bin: "node/bin.ts",
    main: "node/data/main.ts",
    folder: "node/archive/folder.ts",
    fuse: "node/fencing/fuse.ts",
    spawner: "node/system/spawner/spawner.ts",
    switch: "node/switch/switch.ts",
    "guest-process": "node/test-guest/guest-process.ts",
    "libxl-resume": "node/hypervisors/xen/libxl-resume.ts",
    "save-helper": "node/hypervisors/xen/save-helper.ts",
  },
  platform: "node",
  // Native code, which looks for its binaries beside itself.
  external: ["level", "koffi"],
  output: {
    dir: DIST,
    cleanDir: true,
    format: "esm",
    entryFileNames: "node/[name].js",
    chunkFileNames: "node/[name]-[hash].js",
    sourcemap: true,
    // Each file costs a command a millisecond.
    codeSplitting: {
      groups: [
        { name: "common", test: COMMON, priority: 2 },
        { name: "commands", test: COMMANDS, priority: 1 },
      ],
    },
    minify: MINIFY,
  },
});

/** A worker thread shares no file with the program, so that `threadProgram` can keep all of its code in memory. */
const threads = ["storage/blocks/hash-thread.ts"].map((input) =>
  defineConfig({
    ...program,
    input,
    output: { dir: DIST, format: "esm", entryFileNames: "node/[name].js", sourcemap: true, minify: MINIFY },
  }),
);

// The program comes first: its build cleans the folder of all.
export default [program, ...threads, pageBuild(`${DIST}/page`)];
