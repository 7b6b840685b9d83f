/**
 * Compares the instructions that a guest's processor has with those that a host can offer. Xen also moves a guest to a
 * processor that lacks some of them, and the guest's programs then fail. `xen-cpuid --policy` prints both, as registers
 * of CPUID.
 */

/** The values of CPUID registers in hexadecimal, by leaf and register, such as `00000007:ebx`. */
export type CpuWords = Readonly<Record<string, string>>;

const REGISTERS = ["eax", "ebx", "ecx", "edx"];
/** The instruction sets that programs use if the processor has them, by CPUID register and bit. */
const INSTRUCTIONS: Record<string, Record<number, string>> = {
  "00000001:ecx": {
    0: "sse3",
    1: "pclmulqdq",
    9: "ssse3",
    12: "fma",
    13: "cx16",
    19: "sse4.1",
    20: "sse4.2",
    22: "movbe",
    23: "popcnt",
    25: "aes",
    26: "xsave",
    28: "avx",
    29: "f16c",
    30: "rdrand",
  },
  "00000007:ebx": {
    3: "bmi1",
    5: "avx2",
    8: "bmi2",
    11: "rtm",
    16: "avx512f",
    17: "avx512dq",
    18: "rdseed",
    19: "adx",
    28: "avx512cd",
    29: "sha",
    30: "avx512bw",
    31: "avx512vl",
  },
  "00000007:ecx": { 1: "avx512vbmi", 8: "gfni", 9: "vaes", 10: "vpclmulqdq", 11: "avx512vnni" },
  "80000001:ecx": { 5: "lzcnt", 6: "sse4a", 8: "prefetchw", 11: "xop", 16: "fma4" },
  "80000001:edx": { 27: "rdtscp" },
};

/** Reads one policy from the output of `xen-cpuid --policy`. Empty if the output does not have it. */
export function cpuWordsOf(output: string, policy: RegExp): CpuWords {
  const sections = output.split(/^(?=.* policy: )/m);
  const section = sections.find((text) => policy.test(text.slice(0, text.indexOf(" policy: ")))) ?? "";
  const words: Record<string, string> = {};
  const rows = section.matchAll(/^\s+([\da-f]{8}):([\da-f]{8}) -> ([\da-f]{8}(?::[\da-f]{8}){3})$/gm);
  for (const [, leaf, subleaf, values = ""] of rows) {
    if (subleaf !== "ffffffff" && subleaf !== "00000000") continue;
    for (const [index, value] of values.split(":").entries()) {
      const name = `${leaf}:${REGISTERS[index]}`;
      if (Object.hasOwn(INSTRUCTIONS, name)) words[name] = value;
    }
  }
  return words;
}

/** The instructions that the guest has and a host could not give it. */
export function missingInstructions(guest: CpuWords, host: CpuWords): string[] {
  return Object.entries(INSTRUCTIONS).flatMap(([register, names]) => {
    const had = Number.parseInt(guest[register] ?? "0", 16);
    const there = Number.parseInt(host[register] ?? "0", 16);
    return Object.entries(names)
      .filter(([bit]) => isSet(had, Number(bit)) && !isSet(there, Number(bit)))
      .map(([, name]) => name);
  });
}

function isSet(word: number, bit: number): boolean {
  return ((word >>> bit) & 1) === 1;
}
