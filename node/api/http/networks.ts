/** The routes that change the cluster's networks. The host that gets the request joins the LAN, or is the gateway. */

import { z } from "zod";
import { METHODS } from "../../contract/methods.ts";
import { NetworkRemoved, NetworkRow } from "../../contract/schemas/networks.ts";
import { type Route, route } from "./route.ts";

/** Call options that let a change finish even if the client disconnects. */
const DETACHED = { isDetached: true } as const;

const Force = z.strictObject({
  force: z.enum(["true", "false"]).describe("also if VMs lose their network").exactOptional(),
});

export function networkRoutes(): Route[] {
  return [
    route({
      verb: "post",
      path: "/networks",
      role: "operate",
      summary: "Create a network; this host is tied to its LAN, or is its gateway",
      body: METHODS["create-network"].params,
      answers: { 201: NetworkRow },
      run: async ({ body, call }) => ({ status: 201, body: await call("create-network", body, DETACHED) }),
    }),
    route({
      verb: "delete",
      path: "/networks/{network}",
      role: "operate",
      summary: "Remove a network from all hosts",
      query: Force,
      answers: { 200: NetworkRemoved },
      run: async ({ path: { network = "" }, query, call }) => ({
        status: 200,
        body: await call("remove-network", { network, force: query.force === "true" }, DETACHED),
      }),
    }),
    route({
      verb: "put",
      path: "/networks/{network}/attachment",
      role: "operate",
      summary: "Tie this host to the network's LAN, or let further hosts in",
      body: METHODS["attach-network"].params.omit({ network: true }),
      answers: { 200: NetworkRow },
      run: async ({ path: { network = "" }, body, call }) => ({
        status: 200,
        body: await call("attach-network", { network, ...body }, DETACHED),
      }),
    }),
    route({
      verb: "delete",
      path: "/networks/{network}/attachment",
      role: "operate",
      summary: "Untie this host from the network's LAN",
      query: Force,
      answers: { 200: NetworkRow },
      run: async ({ path: { network = "" }, query, call }) => ({
        status: 200,
        body: await call("detach-network", { network, force: query.force === "true" }, DETACHED),
      }),
    }),
    route({
      verb: "put",
      path: "/networks/{network}/addresses/{domain}",
      role: "operate",
      summary: "Fix a VM's address, and forward further ports of the gateway to it",
      body: METHODS["reserve-address"].params.omit({ network: true, domain: true }),
      answers: { 200: NetworkRow },
      run: async ({ path: { network = "", domain = "" }, body, call }) => ({
        status: 200,
        body: await call("reserve-address", { network, domain, ...body }, DETACHED),
      }),
    }),
    route({
      verb: "delete",
      path: "/networks/{network}/addresses/{domain}",
      role: "operate",
      summary: "End a VM's fixed address and its forwarded ports",
      answers: { 200: NetworkRow },
      run: async ({ path: { network = "", domain = "" }, call }) => ({
        status: 200,
        body: await call("release-address", { network, domain }, DETACHED),
      }),
    }),
  ];
}
