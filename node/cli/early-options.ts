/**
 * Accepts the common options before the command name, as `virsh` and `docker` do: `sojourn --json list` means
 * `sojourn list --json`. `--format json` is an alias of `--json`.
 */

const WITH_VALUE: readonly string[] = ["--address", "--format"];

/** Moves `--json`, `--address` and `--format` behind the command, and replaces `--format json` by `--json`. */
export function arrange(args: readonly string[]): string[] {
  const early: string[] = [];
  let index = 0;
  for (; index < args.length; index++) {
    const [name = ""] = args[index]!.split("=");
    if (name !== "--json" && !WITH_VALUE.includes(name)) break;
    early.push(args[index]!);
    if (WITH_VALUE.includes(name) && !args[index]!.includes("=") && index + 1 < args.length) {
      early.push(args[++index]!);
    }
  }
  const [command, ...others] = args.slice(index);
  if (command === undefined) return [...args];
  return withoutFormat([command, ...early, ...others]);
}

function withoutFormat(args: readonly string[]): string[] {
  const end = args.includes("--") ? args.indexOf("--") : args.length;
  const found = args.findIndex((arg, index) => index < end && /^--format(=json)?$/.test(arg));
  if (found < 0) return [...args];
  if (args[found] === "--format=json") return args.with(found, "--json");
  return args[found + 1] === "json" ? args.toSpliced(found, 2, "--json") : [...args];
}
