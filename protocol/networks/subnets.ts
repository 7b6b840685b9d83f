/** IPv4 subnets, written as `10.77.0.0/24`. */

export type Subnet = { readonly first: number; readonly size: number };

const PRIVATE = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
const GATEWAY_SIZE_MIN = 2 ** 4;
const GATEWAY_SIZE_MAX = 2 ** 16;

/** Reads a subnet, or an address with its prefix length. Undefined if the text is neither. */
export function parseSubnet(text: string): Subnet | undefined {
  const [, address, length] = /^(\d{1,3}(?:\.\d{1,3}){3})\/(\d{1,2})$/.exec(text) ?? [];
  const bytes = address?.split(".").map(Number);
  if (bytes === undefined || bytes.some((byte) => byte > 255) || Number(length) > 32) return undefined;
  const size = 2 ** (32 - Number(length));
  const number = bytes.reduce((sum, byte) => sum * 256 + byte, 0);
  return { first: number - (number % size), size };
}

export function addressText(address: number): string {
  return [24, 16, 8, 0].map((shift) => (address >>> shift) & 255).join(".");
}

/** Returns an address of a valid subnet. The gateway has the one at offset 1. */
export function addressAt(subnet: string, offset: number): string {
  return addressText(parseSubnet(subnet)!.first + offset);
}

export function prefixLength({ size }: Subnet): number {
  return 32 - Math.log2(size);
}

export function subnetText(subnet: Subnet): string {
  return `${addressText(subnet.first)}/${prefixLength(subnet)}`;
}

export function overlap(one: string, other: string): boolean {
  const [a, b] = [parseSubnet(one), parseSubnet(other)];
  return a !== undefined && b !== undefined && a.first < b.first + b.size && b.first < a.first + a.size;
}

/** Whether a gateway may serve the subnet. It must be private: the gateway's host loses its own route to these addresses. */
export function isGatewaySubnet(text: string): boolean {
  const subnet = parseSubnet(text);
  if (subnet === undefined || subnetText(subnet) !== text) return false;
  const { size } = subnet;
  return size >= GATEWAY_SIZE_MIN && size <= GATEWAY_SIZE_MAX && PRIVATE.some((each) => overlap(each, text));
}

/** Returns the first subnet `10.x.y.0/24`, counted from `start`, that overlaps none of `taken`. */
export function freeSubnet(start: number, taken: readonly string[]): string | undefined {
  for (let step = 0; step < 2 ** 16; step += 1) {
    const text = subnetText({ first: 10 * 2 ** 24 + ((start + step) % 2 ** 16) * 256, size: 256 });
    if (!taken.some((each) => overlap(each, text))) return text;
  }
  return undefined;
}
