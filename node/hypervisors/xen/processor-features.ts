/**
 * Compares a guest's CPU features with those that a host offers. Xen silently drops a missing feature, and the guest
 * faults when it next uses it. `xen-cpuid --policy` prints both sets, as CPUID and MSR registers.
 */

/** Registers in hexadecimal, by leaf, subleaf and name: `00000007:ebx`, `00000007.1:eax`, `msr-0000010a:edx`. */
export type CpuWords = Readonly<Record<string, string>>;

const REGISTERS = ["eax", "ebx", "ecx", "edx"];
/** The registers that hold the CPU vendor's name. */
const VENDOR = ["00000000:ebx", "00000000:edx", "00000000:ecx"];
/** The registers that hold the highest leaf, the highest subleaf of leaf 7, and the highest extended leaf. */
const HIGHEST_LEAVES = ["00000000:eax", "00000007:eax", "80000000:eax"];
/**
 * The feature registers, each with a list of bits to ignore. Those bits are not features: they reflect the guest's own
 * state or topology, or report a CPU flaw.
 */
const FEATURES: Readonly<Record<string, readonly number[]>> = {
  // OSXSAVE
  "00000001:ecx": [27],
  // HTT
  "00000001:edx": [28],
  // FDP_EXCP_ONLY, NO_FPU_SEL
  "00000007:ebx": [6, 13],
  // OSPKE
  "00000007:ecx": [4],
  // RTM_ALWAYS_ABORT
  "00000007:edx": [11],
  "00000007.1:eax": [],
  "00000007.1:ebx": [],
  "00000007.1:ecx": [],
  "00000007.1:edx": [],
  "00000007.2:edx": [],
  "0000000d.1:eax": [],
  // CMP_LEGACY
  "80000001:ecx": [1],
  "80000001:edx": [],
  "80000007:edx": [],
  // NO_LMSL
  "80000008:ebx": [20],
  // FS_GS_NS
  "80000021:eax": [1],
  "80000021:ecx": [],
  // RSBA, RRSBA
  "msr-0000010a:eax": [2, 19],
  "msr-0000010a:edx": [],
};
/**
 * Bits that tell a guest to clear the processor's buffers with the instruction VERW. Every processor has VERW, so Xen
 * lets any host show them. A guest needs them if any host that it may move to has the flaw.
 */
const MITIGATIONS: Readonly<Record<string, Readonly<Record<number, string>>>> = {
  "00000007:edx": { 10: "md-clear" },
  "80000021:eax": { 5: "verw-clear" },
  "msr-0000010a:eax": { 17: "fb-clear", 28: "rfds-clear" },
};
const COMPARED = [...VENDOR, ...HIGHEST_LEAVES, ...Object.keys(FEATURES)];
/** Names of well-known features, by register and bit. Messages identify other features by register and bit. */
const NAMES: Record<string, Record<number, string>> = {
  "00000001:ecx": {
    0: "sse3",
    1: "pclmulqdq",
    9: "ssse3",
    12: "fma",
    13: "cx16",
    17: "pcid",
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
    0: "fsgsbase",
    3: "bmi1",
    5: "avx2",
    7: "smep",
    8: "bmi2",
    9: "erms",
    10: "invpcid",
    11: "rtm",
    16: "avx512f",
    17: "avx512dq",
    18: "rdseed",
    19: "adx",
    20: "smap",
    23: "clflushopt",
    24: "clwb",
    28: "avx512cd",
    29: "sha",
    30: "avx512bw",
    31: "avx512vl",
  },
  "00000007:ecx": {
    1: "avx512vbmi",
    2: "umip",
    3: "pku",
    8: "gfni",
    9: "vaes",
    10: "vpclmulqdq",
    11: "avx512vnni",
    22: "rdpid",
  },
  "0000000d.1:eax": { 0: "xsaveopt", 1: "xsavec", 3: "xsaves" },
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
    const place = subleaf === "ffffffff" || numberOf(subleaf) === 0 ? leaf : `${leaf}.${numberOf(subleaf)}`;
    for (const [index, value] of values.split(":").entries()) words[`${place}:${REGISTERS[index]}`] = value;
  }
  for (const [, msr, edx, eax] of section.matchAll(/^\s+([\da-f]{8}) -> ([\da-f]{8})([\da-f]{8})$/gm))
    Object.assign(words, { [`msr-${msr}:eax`]: eax, [`msr-${msr}:edx`]: edx });
  return Object.fromEntries(Object.entries(words).filter(([name]) => COMPARED.includes(name)));
}

/**
 * Returns only the guest's CPU features that its current host offers. Xen's tools or the VM's settings add the others
 * on any host. Ignoring them ensures that a guest can always move to a host with the same CPU.
 */
export function offeredPart(guest: CpuWords, host: CpuWords): CpuWords {
  if (Object.keys(host).length === 0) return guest;
  const partOf = (name: string): number => {
    const [seen, offered] = [numberOf(guest[name]), numberOf(host[name])];
    if (VENDOR.includes(name)) return offered;
    return HIGHEST_LEAVES.includes(name) ? Math.min(seen, offered) : (seen & offered) >>> 0;
  };
  return Object.fromEntries(
    Object.keys(guest).map((name) => [name, partOf(name).toString(16).padStart(8, "0")]),
  );
}

/** Returns a name such as GenuineIntel; empty if it is not known. */
export function vendorOf(words: CpuWords): string {
  const parts = VENDOR.map((name) => Buffer.from(words[name] ?? "", "hex").reverse());
  return Buffer.concat(parts).toString("latin1").replace(/\W/g, "");
}

/** Returns the guest's CPU features that the host lacks, well-known ones first. */
export function missingFeatures(guest: CpuWords, host: CpuWords): string[] {
  const named: string[] = [];
  const others: string[] = [];
  for (const [register, ignored] of Object.entries(FEATURES)) {
    const missing = numberOf(guest[register]) & ~numberOf(host[register]);
    for (let bit = 0; bit < 32; bit++) {
      if (((missing >>> bit) & 1) === 0 || ignored.includes(bit)) continue;
      const name = NAMES[register]?.[bit];
      if (name === undefined) others.push(`bit ${bit} of ${register}`);
      else named.push(name);
    }
  }
  const leaves = HIGHEST_LEAVES.filter((name) => numberOf(guest[name]) > numberOf(host[name]));
  return [...named, ...others, ...leaves.map((name) => `the CPUID leaves up to ${guest[name]} (${name})`)];
}

/**
 * Returns what all hosts have, and the entries of xl's `cpuid` with which a guest sees no more on any of them. It sees
 * the mitigations of every host, though. `unshown`: those that `cpuid` cannot set.
 */
export function commonFeatures(hosts: readonly CpuWords[]): {
  common: CpuWords;
  cpuid: string[];
  unshown: string[];
} {
  const common = { ...hosts.reduce((part, host) => offeredPart(part, host)) };
  const bitsOf = (value: number): string => (value >>> 0).toString(2).padStart(32, "0");
  const maskOf = (bits: readonly (number | string)[]): number =>
    bits.reduce<number>((all, bit) => all | (1 << Number(bit)), 0);
  const unshown: string[] = [];
  const cpuid = [...HIGHEST_LEAVES, ...Object.keys(FEATURES)].flatMap((name) => {
    const shared = numberOf(common[name]);
    const differing =
      hosts.reduce((all, host) => all | (numberOf(host[name]) ^ shared), 0) & ~maskOf(FEATURES[name] ?? []);
    const mitigations = Object.entries(MITIGATIONS[name] ?? {}).filter(([bit]) => differing & maskOf([bit]));
    const raised = maskOf(mitigations.map(([bit]) => bit));
    if (raised !== 0) common[name] = ((shared | raised) >>> 0).toString(16).padStart(8, "0");
    const place = placeInXl(name, common);
    if (place === undefined) unshown.push(...mitigations.map(([, called]) => called));
    if (differing === 0 || place === undefined) return [];
    // `x` leaves a bit as the host has it.
    const mask = [...bitsOf(differing)].map((bit, at) => (bit === "0" ? "x" : bitsOf(raised)[at])).join("");
    return `${place}=${HIGHEST_LEAVES.includes(name) ? bitsOf(shared) : mask}`;
  });
  return { common, cpuid, unshown };
}

/** Returns xl's name of a CPUID register. Undefined beyond the highest leaves: Xen refuses a leaf that its host lacks. */
function placeInXl(name: string, words: CpuWords): string | undefined {
  const [, leaf, subleaf, register] = /^([\da-f]{8})(?:\.(\d))?:(\w+)$/.exec(name) ?? [];
  if (leaf === undefined || numberOf(leaf) > numberOf(words[`${leaf[0]}0000000:eax`])) return undefined;
  if (numberOf(leaf) !== 7) return `0x${leaf}${subleaf === undefined ? "" : `,${subleaf}`}:${register}`;
  return numberOf(subleaf) > numberOf(words["00000007:eax"])
    ? undefined
    : `0x${leaf},${subleaf ?? 0}:${register}`;
}

function numberOf(word = "0"): number {
  return Number.parseInt(word, 16);
}
