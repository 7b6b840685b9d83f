/** The files with which firewalld and ufw know the daemon's default ports by name. The packages install them. */

export const FIREWALL_PORTS: readonly number[] = [4701, 4702];
export const FIREWALLD_SERVICE = "/usr/lib/firewalld/services/sojourn.xml";
export const UFW_PROFILE = "/etc/ufw/applications.d/sojourn";

const DESCRIPTION = "Control messages and migration data between the hosts of a Sojourn cluster";

export const FIREWALLD_TEXT: string = `<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Sojourn</short>
  <description>${DESCRIPTION}</description>
${FIREWALL_PORTS.map((port) => `  <port protocol="tcp" port="${port}"/>\n`).join("")}</service>
`;

export const UFW_TEXT: string = `[Sojourn]
title=Sojourn
description=${DESCRIPTION}
ports=${FIREWALL_PORTS.join(",")}/tcp
`;
