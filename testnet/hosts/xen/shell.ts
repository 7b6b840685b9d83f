/** Shell commands that several runs on the Xen hosts need. */

/** Returns a shell command that writes these lines to a file. */
export function writeLines(file: string, lines: readonly string[]): string {
  return `printf '%s\\n' ${lines.map((line) => `'${line}'`).join(" ")} >${file}`;
}

/** Returns a shell command that ends when the guest has reported on one of these consoles that it works. */
export function untilItWorks(consoles: string): string {
  return `until grep -q '"type":"status"' ${consoles}; do sleep 1; done`;
}
