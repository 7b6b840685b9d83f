/** A program that answers as `virsh` of libvirt 9.0 has answered, for tests on machines without libvirt. */

import { chmodSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

/**
 * Writes the program into the folder. `answers`: QEMU's recorded answer for each command. The program tells an event for each
 * `stop`, and those of a copy for each `blockdev-backup`.
 */
export function standInVirsh(
  folder: string,
  answers: Readonly<Record<string, object>>,
  domain = "vm",
): string {
  writeFileSync(join(folder, "events"), "");
  writeFileSync(join(folder, "asked"), "");
  for (const [command, answer] of Object.entries(answers))
    writeFileSync(join(folder, `${command}.json`), `${JSON.stringify(answer)}\n`);
  const path = join(folder, "virsh");
  writeFileSync(
    path,
    `#!/bin/bash
cd '${folder}'
while IFS= read -r line; do
  printf 'virsh # %s\\n' "$line"
  case $line in
    pwd) echo / ;;
    "qemu-monitor-event ${domain} --loop") exec tail -f -n +1 events ;;
    "qemu-monitor-command ${domain} "*)
      echo "$line" >>asked
      [[ $line =~ '"execute":"'([a-z-]*)'"' ]]; name=\${BASH_REMATCH[1]}
      [[ $line =~ '"job-id":"'([^\\"]*)'"' ]] && echo "event JOB_STATUS_CHANGE at 17.000001 for domain 'vm': {\\"status\\":\\"created\\",\\"id\\":\\"\${BASH_REMATCH[1]}\\"}" >>events
      [ "$name" = stop ] && echo "event STOP at 1797957344.187197 for domain 'vm': <null>" >>events
      cat "$name.json" 2>/dev/null || echo '{"return":{},"id":"libvirt-14"}' ;;
    *) echo "error: failed to get domain 'other'" ;;
  esac
done
`,
  );
  chmodSync(path, 0o755);
  return path;
}

/** The commands that QEMU has got, in order. */
export function askedOf(folder: string): string[] {
  const lines = readFileSync(join(folder, "asked"), "utf8").trim().split("\n");
  return lines.map((line) => /"execute":"([^"]*)"/.exec(line)?.[1] ?? line);
}
