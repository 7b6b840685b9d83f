import { expect, test } from "vitest";
import { Notices, PATIENCE_MS, STABLE_MS } from "../../protocol/notices.ts";
import { SEED, seeded } from "../seeded.ts";

const [SECOND, MINUTE] = [1000, 60_000];
const STEP_MS = 250;

/** Hosts whose looks, questions and hooks interleave at random. Each has a clock of its own. */
function cluster(seed: number, size = 5) {
  const random = seeded(seed);
  const problems = new Map<string, string[]>();
  const told: string[] = [];
  const tellers: string[] = [];
  let nowMs = 0;
  const hosts = Array.from({ length: size }, (_, index) => {
    const host = {
      id: `h${index}`,
      offsetMs: 1e9 + Math.floor(random() * 1e8),
      notices: new Notices<string>(`h${index}`),
      isUp: true,
      side: 0,
      hook: "works" as "works" | "fails" | "hangs",
      sees: (_key: string) => true,
      isHidden: false,
      questions: 0,
      runs: 0,
      now: () => nowMs + host.offsetMs,
      restart() {
        host.notices = new Notices(host.id, JSON.parse(JSON.stringify(host.notices.stored())));
        host.isUp = true;
        host.life = live();
      },
      life: undefined as unknown as Generator<void>,
    };
    function* live() {
      for (;;) {
        const { notices } = host;
        const seen = [...problems].filter(([key]) => host.sees(key) && !host.isHidden);
        notices.observe(
          seen.map(([key, details]) => ({ key, details, delayMs: 8000, endDelayMs: 15_000, entry: key })),
          () => host.isHidden,
          host.now(),
        );
        const reports = [];
        const isDue = notices.claim(host.now());
        for (const other of isDue ? hosts : []) {
          if (random() < 0.3) yield;
          if (other === host || !other.isUp || other.side !== host.side) continue;
          host.questions += 1;
          reports.push({ host: other.id, rows: other.notices.report(other.now()) });
        }
        for (const message of isDue ? notices.decide(reports, host.now()) : []) {
          host.runs += 1;
          for (let ms = 0; ms < (host.hook === "hangs" ? 10_000 : 500); ms += STEP_MS) yield;
          if (host.hook !== "works") {
            notices.failed(message, host.now());
            break;
          }
          told.push(`${message.event} ${message.problem.key}`);
          tellers.push(host.id);
          notices.sent(message, host.now());
        }
        do yield;
        while (random() < 0.5);
      }
    }
    host.life = live();
    return host;
  });
  const pass = (ms: number, isDone = () => false): void => {
    for (const endMs = nowMs + ms; nowMs < endMs && !isDone(); nowMs += STEP_MS)
      for (const host of hosts) if (host.isUp) host.life.next();
  };
  return { hosts, problems, told, tellers, pass, random };
}

function seeds(title: string, check: (world: ReturnType<typeof cluster>) => void, count = 40): void {
  test(title, () => {
    for (let seed = SEED; seed < SEED + count; seed++) {
      try {
        check(cluster(seed));
      } catch (cause) {
        throw new Error(`SEED=${seed} fails`, { cause });
      }
    }
  });
}

seeds(
  "five hosts tell a problem once within 20 s, and its end once; in between nobody asks",
  ({ hosts, problems, told, pass }) => {
    problems.set("p", []);
    pass(20 * SECOND);
    expect(told).toEqual(["appeared p"]);
    pass(10 * SECOND);
    const questions = hosts.map((host) => host.questions);
    pass(MINUTE);
    expect(hosts.map((host) => host.questions)).toEqual(questions);
    problems.clear();
    pass(30 * SECOND);
    expect(told).toEqual(["appeared p", "ended p"]);
    pass(3 * MINUTE);
    expect(told).toHaveLength(2);
  },
  300,
);

seeds("a problem that does not last is not told", ({ problems, told, pass }) => {
  problems.set("p", []);
  pass(5 * SECOND);
  problems.clear();
  pass(10 * MINUTE);
  problems.set("p", []);
  pass(5 * SECOND);
  expect(told).toEqual([]);
});

seeds("another host tells if the one that is about to tell dies", ({ hosts, problems, told, pass }) => {
  problems.set("p", []);
  pass(MINUTE, () => hosts.some(({ runs }) => runs > 0));
  hosts.find(({ runs }) => runs > 0)!.isUp = false;
  pass(10 * SECOND);
  expect(told).toEqual(["appeared p"]);
});

seeds("the end is told without the host that told the problem, and not again at its return", (world) => {
  const { hosts, problems, told, tellers, pass } = world;
  problems.set("p", []);
  pass(MINUTE);
  const teller = hosts.find(({ id }) => id === tellers[0])!;
  teller.isUp = false;
  problems.clear();
  pass(MINUTE);
  teller.restart();
  pass(3 * MINUTE);
  expect(told).toEqual(["appeared p", "ended p"]);
});

seeds("a host that was down during an end tells the problem's return", ({ hosts, problems, told, pass }) => {
  problems.set("p", []);
  pass(MINUTE);
  hosts[0]!.isUp = false;
  problems.clear();
  pass(3 * MINUTE);
  for (const host of hosts.slice(1)) host.sees = () => false;
  problems.set("p", []);
  hosts[0]!.restart();
  pass(MINUTE);
  expect(told).toEqual(["appeared p", "ended p", "appeared p"]);
});

seeds(
  "each side of a partition tells, and the end is told once",
  ({ hosts, problems, told, tellers, pass }) => {
    for (const host of hosts.slice(3)) host.side = 1;
    problems.set("p", []);
    pass(MINUTE);
    expect(tellers.map((id) => id < "h3").sort()).toEqual([false, true]);
    for (const host of hosts) host.side = 0;
    problems.clear();
    pass(3 * MINUTE);
    expect(told).toEqual(["appeared p", "appeared p", "ended p"]);
  },
);

seeds("restarts tell nothing anew", ({ hosts, problems, told, pass }) => {
  problems.set("p", ["vm web"]);
  pass(MINUTE);
  for (const host of hosts) host.restart();
  pass(MINUTE);
  expect(told).toEqual(["appeared p"]);
});

seeds("a host whose hook works tells in place of those that fail or hang", (world) => {
  const { hosts, problems, told, tellers, pass, random } = world;
  for (const host of hosts.slice(0, 4)) host.hook = random() < 0.5 ? "fails" : "hangs";
  problems.set("p", []);
  pass(PATIENCE_MS + MINUTE);
  expect(tellers).toEqual(["h4"]);
  for (const host of hosts) host.hook = "works";
  pass(6 * MINUTE);
  expect(told).toEqual(["appeared p"]);
});

seeds("a failed message is repeated, also after the problem's end and a restart", (world) => {
  const { hosts, problems, told, pass } = world;
  for (const host of hosts) host.hook = "fails";
  problems.set("p", []);
  pass(MINUTE);
  problems.clear();
  pass(10 * MINUTE);
  expect(Math.max(...hosts.map(({ runs }) => runs))).toBeLessThan(10);
  for (const host of hosts) host.restart();
  for (const host of hosts) host.hook = "works";
  pass(6 * MINUTE);
  expect(told).toEqual(["appeared p", "ended p"]);
});

seeds(
  "a problem that comes and goes is told once, and ends when it stays away",
  ({ problems, told, pass, random }) => {
    for (let round = 0; round < 20; round++) {
      problems.set("p", []);
      pass((5 + random() * 20) * SECOND);
      problems.clear();
      pass((round < 3 ? 6 : 6 + random() * 200) * SECOND);
    }
    expect(told).toEqual(["appeared p"]);
    pass(STABLE_MS + 2 * MINUTE);
    expect(told).toEqual(["appeared p", "ended p"]);
  },
  10,
);

seeds("a problem does not end while a host sees it, or none can", ({ hosts, problems, told, pass }) => {
  problems.set("p", []);
  pass(MINUTE);
  for (const host of hosts.slice(1)) host.sees = () => false;
  pass(3 * MINUTE);
  for (const host of hosts) host.isHidden = true;
  pass(3 * MINUTE);
  expect(told).toEqual(["appeared p"]);
});

seeds(
  "an open problem is told again for a new detail, and for one that was long away",
  ({ problems, told, pass }) => {
    const messagesAfter = (details: string[], ms = MINUTE): number => {
      problems.set("p", details);
      pass(ms);
      return told.length;
    };
    expect(messagesAfter(["a"])).toBe(1);
    expect(messagesAfter(["a", "b"])).toBe(2);
    expect(messagesAfter(["a"])).toBe(2);
    expect(messagesAfter(["a", "b"])).toBe(2);
    expect(messagesAfter(["a"], STABLE_MS + MINUTE)).toBe(2);
    expect(messagesAfter(["a", "b"])).toBe(3);
  },
  10,
);

test("a claim that never ends holds a message back only for a while, and a muted detail for good", () => {
  const notices = new Notices<string>("b");
  const problem = (key: string) => ({ key, details: ["vm"], delayMs: 0, endDelayMs: 0, entry: key });
  const rows = [
    { key: "claimed", isClaimed: true },
    { key: "muted", muted: ["vm"] },
  ];
  const look = (nowMs: number): string[] => {
    notices.observe([problem("claimed"), problem("muted")], () => false, nowMs);
    notices.claim(nowMs);
    return notices.decide([{ host: "a", rows }], nowMs).map((message) => message.problem.key);
  };
  expect(look(1)).toEqual([]);
  expect(look(PATIENCE_MS)).toEqual([]);
  expect(look(PATIENCE_MS + 1)).toEqual(["claimed"]);
});
