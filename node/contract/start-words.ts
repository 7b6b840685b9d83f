/** The warning after a VM's start, for the command line and the page. */

/** `unheard`: the names of the hosts that could have adopted the VM, and have not answered. */
export function mayRunTwiceText(unheard: readonly string[], vm = "the VM"): string {
  const risk = `if ${vm} was adopted there, it now runs twice, until the hosts reach each other; check that`;
  return `${unheard.join(" and ")} did not answer: ${risk}`;
}
