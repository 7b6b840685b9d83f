/** Sentences that hosts store or send, and compare later. Rewording one would change what older records and hosts mean. */

import { expect, test } from "vitest";
import { LIVE_DIFFERS_TOO, NOT_SAVED } from "../../node/contract/check-words.ts";
import { UNMENDED } from "../../node/data/check/findings.ts";
import { CUT_SHORT } from "../../node/data/replicas/copy-labels.ts";

test("the reasons that decide something keep their words", () => {
  expect({ CUT_SHORT, LIVE_DIFFERS_TOO, NOT_SAVED, UNMENDED }).toEqual({
    CUT_SHORT: "a migration to this host was cut short",
    LIVE_DIFFERS_TOO: "the live disk is damaged there too, so check the guest's files",
    NOT_SAVED: "the differing blocks could not be saved, so this copy stays as it is",
    UNMENDED: "no reachable host has an intact copy of these blocks",
  });
});
