import { randomBytes } from "node:crypto";
import { expect, test } from "vitest";
import { formatToken, parseToken, type Token } from "../../../../node/control/cluster/token.ts";

const token: Token = {
  cluster: "ab".repeat(32),
  inviter: "12D3KooWNvSZnPi3RrhrTwEY4LuuBeB6K6facKUCJcyWG1aoDd2p",
  expiresAtMs: 1_900_000_000_000,
  addresses: ["/ip4/192.0.2.1/tcp/4701", "/ip6/2001:db8::1/tcp/4701"],
  secret: new Uint8Array(randomBytes(32)),
};

test("a token reads back as it was made, and has only characters that a shell leaves as they are", () => {
  const text = formatToken(token);
  expect(text).toMatch(/^[A-Za-z0-9_-]+$/);
  expect(parseToken(`  ${text}\n`)).toEqual(token);
});

test("a token says whether it was made with --admin", () => {
  expect(parseToken(formatToken({ ...token, isAdmin: true }))).toEqual({
    ...token,
    relays: [],
    isAdmin: true,
  });
});

test("only a token with relays has version 2", () => {
  const relayed = {
    ...token,
    addresses: [],
    relays: ["/ip4/192.0.2.9/tcp/4701", "/dns4/hub.example/tcp/4701"],
  };
  expect(parseToken(formatToken(relayed))).toEqual(relayed);
  expect(Buffer.from(formatToken(relayed), "base64url")[0]).toBe(2);
  expect(formatToken({ ...token, relays: [] })).toBe(formatToken(token));
  expect(Buffer.from(formatToken(token), "base64url")[0]).toBe(1);
});

test("a token can still be read after a mail program has broken its lines and changed its hyphens", () => {
  // Try many tokens: the mail program changes hyphens into dashes, but only some tokens contain hyphens, and only
  // some of these contain two in a row.
  for (let count = 0; count < 50; count++) {
    const one = { ...token, secret: new Uint8Array(randomBytes(32)) };
    const mailed = formatToken(one).replace(/.{60}/g, "$&\r\n> ").replaceAll("--", "—").replaceAll("-", "–");
    expect(parseToken(`“${mailed}”`)).toEqual(one);
  }
});

test.each([
  ["a full stop behind it", (text: string) => `The token is ${text}.`],
  ["quotes of another language", (text: string) => `„${text}“`],
  ["guillemets", (text: string) => `«\u00A0${text}\u00A0»`],
  ["the command before it, and options behind it", (text: string) => `sojourn join ${text} --name beta`],
  [
    "the lines that `invite` prints",
    (text: string) =>
      `valid for 1 host until 2026-12-22T14:05:01.230Z; keep it secret. On the new host: \`sojourn join\`\n${text}\n\`sojourn end invitation 0123456789abcdef\` ends it before that\n`,
  ],
  ["marks of a chat", (text: string) => `**\`${text}\`**`],
  [
    "its line broken, and a greeting",
    (text: string) => `${text.replace(/.{60}/g, "$&\r\n> ")}\r\n\r\nBest wishes\r\nAda`,
  ],
])("a token is found in a text that has %s", (_, around) => {
  expect(parseToken(around(formatToken(token)))).toEqual(token);
});

test("a text with a part of a token is told from one without a token, and from one with two", () => {
  const [text, other] = [
    formatToken(token),
    formatToken({ ...token, secret: new Uint8Array(randomBytes(32)) }),
  ];
  for (const [wrong, reason] of [
    [`sojourn join ${text.slice(0, -9)}`, "a part of it is missing or was changed"],
    ["sojourn join beta", "it is not an invitation token"],
    [`${text}\n${other}`, "several tokens"],
  ] as const)
    expect(() => parseToken(wrong)).toThrow(reason);
});

test("a token with a changed, missing or added character is refused", () => {
  const text = formatToken(token);
  const damaged = [
    text.slice(1),
    text.slice(0, -1),
    `${text}A`,
    "",
    "hello",
    "A".repeat(5000),
    `${text} ${text}`,
  ];
  for (let index = 0; index < text.length; index++) {
    damaged.push(`${text.slice(0, index)}${text[index] === "A" ? "B" : "A"}${text.slice(index + 1)}`);
  }
  // Two bits of the last character have no meaning. So another last character can stand for the same token, and is
  // accepted.
  const same = damaged.filter((each) =>
    Buffer.from(each, "base64url").equals(Buffer.from(text, "base64url")),
  );
  for (const each of damaged.filter((one) => !same.includes(one))) {
    expect(() => parseToken(each), each).toThrow(expect.objectContaining({ code: "TOKEN_INVALID" }));
  }
});
