/** `GET /metrics`: this host's figures and those of the HTTP interface, for Prometheus. */

import { byLabel, counter, gauge } from "../metric-family.ts";
import { METRICS_TYPE, metricsText } from "../metrics/text.ts";
import type { HttpMeter } from "./meter.ts";
import { type Route, route } from "./route.ts";

export function metricsRoute(meter: HttpMeter): Route {
  return route({
    verb: "get",
    path: "/metrics",
    role: "view",
    answers: { 200: undefined },
    summary: "Figures for Prometheus",
    run: async ({ call }) => {
      const own = [
        counter("http_requests", "answers of the HTTP interface", byLabel("code", meter.answers)),
        counter("http_refused", "requests that were refused", byLabel("reason", meter.refusals)),
        gauge("http_streams", "open event streams", meter.streams),
      ];
      const text = metricsText([...(await call("metrics", {})), ...own]);
      return { status: 200, text, headers: { "content-type": METRICS_TYPE } };
    },
  });
}
