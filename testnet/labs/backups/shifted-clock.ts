/** Loaded into daemons with `--import`: adds the milliseconds in the file `CLOCK_SHIFT_FILE` to their time of day. */

import { readFileSync } from "node:fs";

const RealDate = Date;
const now = (): number => RealDate.now() + Number(readFileSync(process.env.CLOCK_SHIFT_FILE!, "latin1"));

globalThis.Date = new Proxy(RealDate, {
  construct: (target, args) => Reflect.construct(target, args.length === 0 ? [now()] : args),
  get: (target, key) => (key === "now" ? now : Reflect.get(target, key)),
});
