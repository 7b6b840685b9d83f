import packageJson from "../package.json" with { type: "json" };
import type { Release } from "../protocol/versions.ts";

export const VERSION: string = packageJson.version;

/** `oldest` is the release before this one. A release that only changes the last number keeps it. */
export const RELEASE: Release = { version: VERSION, oldest: "0.6.0" };
