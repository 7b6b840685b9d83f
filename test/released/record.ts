/**
 * `npx node test/released/record.ts COMMIT` writes down the interface of a version when it is released: see `interface-lines.ts`. It
 * asks that version's own sources and its own daemons.
 */

import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { Cluster } from "../../testnet/harness/cluster.ts";
import { createDomain } from "../e2e/hosts.ts";
import { releasedProgram, releasedSources } from "../e2e/released-program.ts";
import { interfaceLines, metricLines } from "./interface-lines.ts";

const version = process.argv[2]!;
const build = await releasedProgram(version);
const config = { http: { listen: "127.0.0.1:0" } };
const cluster = await Cluster.start({ names: ["alpha", "beta"], build, config });
try {
  const [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
  await createDomain(alpha, "web");
  await alpha.call("migrate", { domain: "web", to: "beta" });
  const families = await Promise.all([alpha, beta].map((host) => host.call("metrics", {})));
  const { url } = await alpha.call("page-link", {});
  const description = await (await fetch(new URL("/openapi.json", url))).json();
  const lines = await interfaceLines(await releasedSources(version), description);
  const file = join(import.meta.dirname, `${version}.txt`);
  writeFileSync(file, `${[...lines, ...metricLines(families.flat())].join("\n")}\n`);
} finally {
  await cluster.stop();
}
