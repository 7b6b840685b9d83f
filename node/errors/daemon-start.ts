/**
 * How messages say to start the daemon. They name the service first: a daemon that `sojourn up` has started ends with its
 * terminal, and cannot reboot its host in a rolling maintenance.
 */

export const DAEMON_START = "`systemctl start sojourn` (without the service: `sojourn up`)";

/** A new host also needs the unit that shuts its VMs down with it. */
export const FIRST_START = "`systemctl start sojourn sojourn-domains` (without the service: `sojourn up`)";
