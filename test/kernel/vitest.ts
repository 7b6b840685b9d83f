/**
 * Offers the functions of vitest that these tests use, but runs them with Node's own test runner: vitest and its
 * compilers are too slow for an emulated host.
 */

import * as runner from "node:test";
import { chai, JestAsymmetricMatchers, JestChaiExpect, JestExtend } from "@vitest/expect";
import { until } from "../../testnet/harness/waiting.ts";

chai.use(JestExtend);
chai.use(JestChaiExpect);
chai.use(JestAsymmetricMatchers);

export const { describe, test, it, beforeEach, afterEach } = runner;
export const onTestFinished = runner.after;
export const expect = Object.assign(chai.expect, { poll });

function poll(look: () => unknown): { toBe(expected: unknown): Promise<unknown> } {
  return {
    toBe: (expected) => until(`${look} is ${expected}`, async () => (await look()) === expected || undefined),
  };
}
