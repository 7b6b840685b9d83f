/** Tests that errors are told in words, and never as JSON or as the validator writes them. */

import { expect, test } from "vitest";
import { z } from "zod";
import { HypervisorError } from "../../node/hypervisors/errors.ts";
import { messageOf, ProtocolError } from "../../protocol/errors.ts";
import { StorageError } from "../../storage/errors.ts";
import { NbdError } from "../../storage/nbd/errors.ts";

test.each([
  [new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason: "why", remedy: "how" }), "why; how"],
  [new StorageError({ code: "STORAGE_BUSY", path: "/a", holder: "qemu" }), "/a is in use by qemu"],
  [new NbdError({ code: "NBD_SOCKET_IN_USE", path: "/a" }), "another server listens on /a"],
  [
    new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field: "a", reason: "0" }),
    "a received message has an invalid field a: 0",
  ],
])("%s is a sentence", (error, sentence) => {
  expect(messageOf(error)).toBe(sentence);
});

test.each<[z.ZodType, unknown, string]>([
  [z.string(), undefined, "is missing"],
  [z.number(), "1", "must be a number"],
  [z.number().positive(), 0, "must be more than 0"],
  [z.string().max(2), "abc", "must have at most 2 characters"],
  [z.enum(["x", "y"]), "z", "must be one of x, y"],
  [z.strictObject({}), { b: 1 }, 'there is no field "b"'],
  [z.string().regex(/^\d$/), "x", "does not have the right form"],
  [z.string().regex(/^\d$/, "one digit"), "x", "one digit"],
])("a schema's refusal is told in words (%#)", (schema, value, words) => {
  const { error } = z.object({ a: schema }).safeParse({ a: value });
  expect(messageOf(error)).toBe(`the data is not as expected (a: ${words})`);
});
