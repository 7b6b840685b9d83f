/** fast-check with the tests' seed. Import it from here: by itself it draws a new seed in each run. */

import { configureGlobal } from "fast-check";
import { SEED } from "./seeded.ts";

configureGlobal({ seed: SEED });

export * from "fast-check";
