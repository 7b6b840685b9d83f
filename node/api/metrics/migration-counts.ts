/**
 * Counts how many migrations from this host there were since the daemon's start, how long they took and how much they
 * sent.
 */

import type { HopReport, MetricFamily, Migration } from "../../contract/api.ts";
import { byLabel, counter, gauge, Histogram } from "../metric-family.ts";
import type { BookedMigration, MigrationBook } from "../migrations/migration-book.ts";

const PHASES: Readonly<Record<string, string>> = {
  negotiating: "pre-copy",
  reconciling: "pre-copy",
  "pre-copy": "pre-copy",
  freezing: "freeze-and-copy",
  preparing: "freeze-and-copy",
  "handing-over": "freeze-and-copy",
  "post-copy": "post-copy",
  finishing: "post-copy",
};

export class MigrationCounts {
  readonly #outcomes = { completed: 0, failed: 0, cancelled: 0, refused: 0 };
  readonly #sent = { disk: 0, memory: 0 };
  readonly #content = { disk: 0, memory: 0 };
  readonly #blocks = { resent: 0, pushed: 0, pulled: 0, superseded: 0 };
  readonly #rungs = { bitmaps: 0, hashes: 0, allocated: 0, everything: 0 };
  readonly #rates = new Map<string, number>();
  /**
   * For each destination, how far the last migration's forecast was wrong: the actual time and downtime divided by
   * the predicted ones.
   */
  readonly #ratios = new Map<string, { time: number; downtime: number }>();
  readonly #duration = new Histogram(
    ...["migration_duration_seconds", "whole migrations"],
    [1, 5, 15, 60, 300, 900, 3600, 14_400, 86_400],
  );
  readonly #downtime = new Histogram(
    ...["migration_downtime_seconds", "how long the guests stood still"],
    [0.05, 0.1, 0.2, 0.3, 0.5, 1, 2, 5, 10],
  );
  readonly #disruption = new Histogram(
    ...["migration_disruption_seconds", "from the freeze to the last block"],
    [0.1, 0.3, 1, 3, 10, 30, 100, 300],
  );

  /**
   * Counts only migrations from this host. Those between two other hosts that were requested here are counted by
   * their source.
   */
  constructor(migrations: Pick<MigrationBook, "onChange">, { hostName }: { hostName: string }) {
    migrations.onChange((migration) => {
      if (migration.endedAt !== undefined && migration.fromName === hostName) this.#ended(migration);
    });
  }

  /** How many bytes per second the last migration to each host has sent, by the host's name. */
  get rates(): ReadonlyMap<string, number> {
    return this.#rates;
  }

  families(running: readonly Migration[]): MetricFamily[] {
    const phases = { "pre-copy": 0, "freeze-and-copy": 0, "post-copy": 0 };
    for (const { progress } of running) {
      const phase = PHASES[progress?.phase ?? ""] as keyof typeof phases | undefined;
      if (phase !== undefined) phases[phase] += 1;
    }
    const moving = running.flatMap(({ name: domain, progress }) =>
      progress === undefined || progress.phase === "waiting" ? [] : [{ labels: { domain }, progress }],
    );
    return [
      counter("migrations", "migrations from this host that ended", byLabel("outcome", this.#outcomes)),
      gauge("migrations_running", "migrations from this host that go on", byLabel("phase", phases)),
      gauge(
        "migration_remaining_bytes",
        "what the destination lacks",
        moving.map(({ labels, progress }) => [labels, progress.remainingBlocks * 4096]),
      ),
      gauge(
        "migration_connected",
        "0: the migration waits for its link",
        moving.map(({ labels, progress }) => [labels, progress.connected ? 1 : 0]),
      ),
      ...[this.#duration.family(), this.#downtime.family(), this.#disruption.family()],
      gauge(
        "forecast_ratio",
        "the last migration to the host by its forecast: above 1 it took longer",
        [...this.#ratios].flatMap(([peer, ratios]) =>
          Object.entries(ratios).map(([of, ratio]) => [{ peer, of }, ratio] as const),
        ),
      ),
      counter("migration_sent_bytes", "bytes that migrations have sent", byLabel("kind", this.#sent)),
      counter(
        "migration_content_bytes",
        "bytes of blocks and memory that migrations have sent, before compression",
        byLabel("kind", this.#content),
      ),
      counter("migration_blocks", "blocks by the way they went", byLabel("way", this.#blocks)),
      counter("migration_rungs", "how the blocks to send were found", byLabel("rung", this.#rungs)),
    ];
  }

  #ended({ state, report, problem, toName }: BookedMigration): void {
    if (report !== undefined) {
      this.#outcomes.completed += 1;
      this.#measure(report);
      const sentBytes = report.diskBytesSent + report.memoryBytesSent;
      if (report.totalMs > 0) this.#rates.set(toName, (sentBytes * 1000) / report.totalMs);
      const { forecast, totalMs, downtimeMs, wasOff } = report;
      if (forecast !== undefined && wasOff !== true)
        this.#ratios.set(toName, {
          time: totalMs / forecast.total.likelyMs,
          downtime: downtimeMs / forecast.downtime.likelyMs,
        });
    } else if (state === "cancelled") this.#outcomes.cancelled += 1;
    else if (problem?.code === "MIGRATION_REFUSED") this.#outcomes.refused += 1;
    else this.#outcomes.failed += 1;
  }

  #measure({ totalMs, downtimeMs, disruptionMs, rung, ...report }: HopReport): void {
    this.#duration.add(totalMs / 1000);
    // A VM that was off has no downtime, so do not count one.
    if (report.wasOff !== true) {
      this.#downtime.add(downtimeMs / 1000);
      this.#disruption.add(disruptionMs / 1000);
    }
    this.#sent.disk += report.diskBytesSent;
    this.#sent.memory += report.memoryBytesSent;
    this.#content.disk += report.diskContentBytes ?? 0;
    this.#content.memory += report.memoryContentBytes ?? 0;
    this.#blocks.resent += report.blocksResent;
    this.#blocks.pushed += report.pushed;
    this.#blocks.pulled += report.pulled;
    this.#blocks.superseded += report.superseded;
    this.#rungs[rung] += 1;
  }
}
