/**
 * A client for the port forwarding of a router, by UPnP (Internet Gateway Device, versions 1 and 2). Any machine on a
 * LAN can answer a search, so this client talks only with the default gateway.
 *
 * libp2p's upnp-nat does not serve here: it knows only version 2, and fetches whatever address an answer names.
 */

import { createSocket } from "node:dgram";
import { on, once } from "node:events";
import { readFileSync } from "node:fs";
import { type IncomingMessage, request } from "node:http";
import { endianness } from "node:os";
import { parseXml, XmlElement } from "@rgrove/parse-xml";

const SSDP = { address: "239.255.255.250", port: 1900 };
const DEVICES = [1, 2].map((version) => `urn:schemas-upnp-org:device:InternetGatewayDevice:${version}`);
const SERVICE = /^urn:schemas-upnp-org:service:WAN(?:IP|PPP)Connection:\d$/;
/** Time for three SSDP searches. Routers answer each within a second. */
const SEARCH_MS = 3_000;
const SEARCH_EVERY_MS = 1_000;
const ANSWER_MS = 3_000;
const ANSWER_BYTES_MAX = 256 << 10;

/** The router has refused an action. `code` is UPnP's error code. */
export class RouterRefusal extends Error {
  override readonly name = "RouterRefusal";
  readonly code: number;

  constructor(code: number, description: string) {
    super(`the router refuses: ${description} (${code})`);
    this.code = code;
  }
}

type Service = { type: string; url: URL };

export class Router {
  /** This host's address on the router's network. */
  readonly innerIp: string;
  readonly #service: Service;

  private constructor(innerIp: string, service: Service) {
    this.innerIp = innerIp;
    this.#service = service;
  }

  /** Finds the default gateway's service. Throws an Error whose message tells the user why there is none. */
  static async find(signal: AbortSignal): Promise<Router> {
    const gateway = defaultGateway();
    if (gateway === undefined) throw new Error("this host has no default route for IPv4");
    const innerIp = await addressTowards(gateway);
    const location = await search({ gateway, innerIp }, signal);
    const routers = servicesIn((await fetchXml(location, { signal })).root, location).map(
      (service) => new Router(innerIp, service),
    );
    // Routers list a service for each kind of uplink that they could have. The one in use has an address.
    for (const router of routers) if (await router.outerIp(signal).catch(() => "")) return router;
    throw new Error(`the router ${gateway} names no public address: it is offline, or behind another NAT`);
  }

  /** Returns the router's address on the internet; an empty text if it has none. */
  async outerIp(signal: AbortSignal): Promise<string> {
    const ip = (await this.call("GetExternalIPAddress", {}, signal))("NewExternalIPAddress");
    return ip === "0.0.0.0" ? "" : ip;
  }

  /**
   * Runs an action, and returns a function that reads the fields of its answer. The values in `fields` must need no
   * escaping. Throws RouterRefusal, or the error of the connection.
   */
  async call(
    action: string,
    fields: Readonly<Record<string, string | number>>,
    signal: AbortSignal,
  ): Promise<(name: string) => string> {
    const { type, url } = this.#service;
    const values = Object.entries(fields).map(([name, value]) => `<${name}>${value}</${name}>`);
    const body =
      '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" ' +
      's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/">' +
      `<s:Body><u:${action} xmlns:u="${type}">${values.join("")}</u:${action}></s:Body></s:Envelope>`;
    const headers = {
      "Content-Type": 'text/xml; charset="utf-8"',
      "Content-Length": `${Buffer.byteLength(body)}`,
      SOAPAction: `"${type}#${action}"`,
    };
    const { isOk, root } = await fetchXml(url, { signal, post: { headers, body } });
    if (isOk) return (name) => textOf(root, name);
    throw new RouterRefusal(Number(textOf(root, "errorCode")), textOf(root, "errorDescription").slice(0, 80));
  }
}

/** Returns the gateway of the IPv4 default route with the lowest metric. */
function defaultGateway(): string | undefined {
  const [best] = readFileSync("/proc/net/route", "latin1")
    .split("\n")
    .map((line) => line.trim().split(/\s+/))
    .filter(([, destination, , , , , , mask]) => destination === "00000000" && mask === "00000000")
    .map(([, , gateway = "", , , , metric]) => ({ gateway, metric: Number(metric) }))
    .filter(({ gateway }) => gateway !== "00000000")
    .sort((one, other) => one.metric - other.metric);
  if (best === undefined) return undefined;
  const octets = Buffer.from(best.gateway, "hex");
  return (endianness() === "LE" ? octets.reverse() : octets).join(".");
}

/** Returns the address from which this host sends to `ip`. Sends nothing. */
async function addressTowards(ip: string): Promise<string> {
  const socket = createSocket("udp4");
  try {
    socket.connect(SSDP.port, ip);
    await once(socket, "connect");
    return socket.address().address;
  } finally {
    socket.close();
  }
}

/** Finds the gateway by SSDP, and returns the URL of its device description. */
async function search(
  { gateway, innerIp }: { gateway: string; innerIp: string },
  signal: AbortSignal,
): Promise<URL> {
  const socket = createSocket("udp4");
  const late = AbortSignal.timeout(SEARCH_MS);
  const ask = (): void => {
    for (const device of DEVICES) {
      const head = `M-SEARCH * HTTP/1.1\r\nHOST: ${SSDP.address}:${SSDP.port}\r\nMAN: "ssdp:discover"\r\n`;
      // Search by both multicast and unicast. This host's firewall may pass only the answer to a unicast search, but
      // UPnP version 1 need not answer one.
      for (const to of [SSDP.address, gateway]) {
        socket.send(`${head}MX: 1\r\nST: ${device}\r\n\r\n`, SSDP.port, to, () => undefined);
      }
    }
  };
  const again = setInterval(ask, SEARCH_EVERY_MS);
  try {
    socket.bind(0, innerIp, ask);
    for await (const [answer, from] of on(socket, "message", { signal: AbortSignal.any([signal, late]) })) {
      const location = URL.parse(/^location:[ \t]*(\S+)/im.exec(String(answer))?.[1] ?? "");
      if (from.address === gateway && location !== null && isAt(location, gateway)) return location;
    }
  } catch (error) {
    if (!late.aborted) throw error;
  } finally {
    clearInterval(again);
    socket.close();
  }
  throw new Error(`the router ${gateway} does not answer by UPnP`);
}

function servicesIn(description: XmlElement, location: URL): Service[] {
  const base = URL.parse(textOf(description, "URLBase")) ?? location;
  return elementsOf(description, "service").flatMap((service) => {
    const type = textOf(service, "serviceType");
    const url = URL.parse(textOf(service, "controlURL"), base.href);
    return SERVICE.test(type) && url !== null && isAt(url, location.hostname) ? [{ type, url }] : [];
  });
}

function isAt(url: URL, ip: string): boolean {
  return url.protocol === "http:" && url.hostname === ip;
}

type Post = { headers: Record<string, string>; body: string };

async function fetchXml(
  url: URL,
  { signal, post }: { signal: AbortSignal; post?: Post },
): Promise<{ isOk: boolean; root: XmlElement }> {
  const late = AbortSignal.timeout(ANSWER_MS);
  try {
    const response = await new Promise<IncomingMessage>((resolve, reject) => {
      const how = { agent: false, signal: AbortSignal.any([signal, late]) };
      request(url, { ...how, ...(post && { method: "POST", headers: post.headers }) }, resolve)
        .on("error", reject)
        .end(post?.body);
    });
    let text = "";
    for await (const chunk of response.setEncoding("utf8")) {
      text += chunk;
      if (text.length > ANSWER_BYTES_MAX) throw new Error("the router's answer is too long");
    }
    const { root } = parseXml(text.trim(), { ignoreUndefinedEntities: true });
    return { isOk: response.statusCode === 200, root: root! };
  } catch (cause) {
    throw new Error(`the router ${url.hostname} gives no valid answer by UPnP`, { cause });
  }
}

/** Returns the elements with this name at any depth, whatever their prefix. */
function elementsOf(parent: XmlElement, name: string): XmlElement[] {
  return parent.children
    .filter((child) => child instanceof XmlElement)
    .flatMap((child) => (child.name.split(":").at(-1) === name ? [child] : elementsOf(child, name)));
}

function textOf(parent: XmlElement, name: string): string {
  return elementsOf(parent, name)[0]?.text.trim() ?? "";
}
