/**
 * Starts a Chromium without a window, opens the page of a host in it, and records what the browser reports as errors.
 */

import { existsSync } from "node:fs";
import type { Browser, Page } from "playwright-core";
import type { ClusterHost } from "./cluster.ts";

/** The first has no code for windows, and needs the least CPU time. */
const EXECUTABLES = [
  "/usr/bin/chromium-headless-shell",
  "/usr/bin/chromium",
  "/usr/bin/chromium-browser",
  "/usr/bin/google-chrome",
];
const executablePath = EXECUTABLES.find((path) => existsSync(path));

/** The reason why tests of the page cannot run on this machine; undefined if they can. */
export const LACKING = executablePath === undefined ? "the package chromium-headless-shell" : undefined;

export type Look = { colorScheme?: "light" | "dark"; width?: number; role?: "view" | "operate" | "maintain" };

/**
 * A browser tab with the page of one host. `complaints` has the errors in the browser's console and the exceptions
 * that the page has thrown. `answersMs`: how long each of its requests took.
 */
export type Tab = { page: Page; complaints: string[]; answersMs: number[] };

/** The page reads these on a timer, so it may meet a guest that is being shut down or is frozen. That refusal is right. */
const POLLED = /\/(?:plan|map)(?:\?|$)/;
const PASSING = /"code": ?"DOMAIN_(?:STOPPING|FROZEN)"/;

export class Visitors {
  readonly #browser: Browser;

  private constructor(browser: Browser) {
    this.#browser = browser;
  }

  static async start(): Promise<Visitors> {
    const { chromium } = await import("playwright-core");
    // Chromium's own sandbox does not work for root, which is the usual user in containers. Without it, Chromium
    // still loads only our own page.
    const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
    return new Visitors(
      await chromium.launch({ executablePath: executablePath!, args: [...args, "--disable-gpu"] }),
    );
  }

  /** Opens the host's page, signed in by a link from `sojourn ui`. */
  async open(host: ClusterHost, look: Look = {}): Promise<Tab> {
    const { url } = await host.call("page-link", { role: look.role ?? "operate" });
    return this.openLink(url, look);
  }

  async openLink(url: string, { colorScheme = "light", width = 1280 }: Look = {}): Promise<Tab> {
    const context = await this.#browser.newContext({ colorScheme, viewport: { width, height: 900 } });
    const page = await context.newPage();
    page.setDefaultTimeout(60_000);
    const complaints: string[] = [];
    page.on("console", (message) => {
      const { url } = message.location();
      if (message.type() === "error" && !POLLED.test(url)) complaints.push(`${message.text()} ${url}`);
    });
    page.on("requestfailed", (request) => {
      if (POLLED.test(request.url()) && request.failure()?.errorText !== "net::ERR_ABORTED")
        complaints.push(`${request.failure()?.errorText} ${request.url()}`);
    });
    page.on("response", async (response) => {
      if (response.ok() || !POLLED.test(response.url())) return;
      const text = await response.text().catch(String);
      if (!PASSING.test(text)) complaints.push(`${text} ${response.url()}`);
    });
    page.on("pageerror", ({ message }) => complaints.push(message));
    const answersMs: number[] = [];
    page.on("requestfinished", (request) => {
      if (request.resourceType() === "fetch" && !request.url().includes("/stream"))
        answersMs.push(request.timing().responseEnd);
    });
    await page.goto(url);
    await page.locator("h1").waitFor();
    return { page, complaints, answersMs };
  }

  /** An open page keeps asking its daemon. */
  async closeTabs(): Promise<void> {
    await Promise.all(this.#browser.contexts().map((context) => context.close()));
  }

  async stop(): Promise<void> {
    await this.#browser.close();
  }
}

/**
 * Returns the problems that axe finds for people who use the page with a keyboard or a screen reader, or who see
 * badly.
 */
export async function barriersOf({ page }: Tab): Promise<string[]> {
  const { AxeBuilder } = await import("@axe-core/playwright");
  const { violations } = await new AxeBuilder({ page }).analyze();
  return violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join(" ")}`);
}

/** Less than the 30 s after which the page asks by itself, so only an event can bring a change in this time. */
export const BY_EVENT_MS = 25_000;

/** After an answer that took longer than `ms`, the page rests in proportion. A change may take several reads. */
const SLOW = { ms: 1_000, restFactor: 10, reads: 3 };

/**
 * Expects that every tab soon shows the text. Call it as soon as the command that makes the change has returned. After slow
 * answers it waits longer, and then no longer proves that an event has brought the change.
 */
export async function allShow(tabs: readonly Tab[], text: string | RegExp): Promise<void> {
  await Promise.all(
    tabs.map(async ({ page, answersMs }) => {
      const shown = page.getByText(text).first();
      try {
        await shown.waitFor({ timeout: BY_EVENT_MS });
      } catch (error) {
        const lateMs = Math.max(...answersMs) - SLOW.ms;
        if (lateMs <= 0) throw error;
        await shown.waitFor({ timeout: lateMs * SLOW.restFactor * SLOW.reads });
      }
    }),
  );
}
