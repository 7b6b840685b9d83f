/** `sojourn label`: shows and changes the labels of this host, and the labels and rules of a VM. */

import type { Command } from "commander";
import { type Labels, labelTexts } from "../../protocol/labels.ts";
import type { Api, DomainLabelFields } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { type LabelChanges, labelChanges, labelWord } from "./label-arguments.ts";
import { formatFields, printable, UsageError } from "./output.ts";

type LabelOptions = ApiOptions & {
  host?: LabelChanges | true;
  require?: LabelChanges;
  group?: string | false;
  home: boolean;
};

export function addLabel(program: Command): void {
  addApiCommand(program, "label", {
    summary: "show or change the labels of a VM or of this host, and the rules for where a VM runs",
    example: "sojourn label web tier=front --require site=berlin --group web",
  })
    .argument("[vm]", "name or id")
    .argument("[labels...]", "KEY=VALUE sets a label, and KEY- removes it", labelChanges)
    .option(
      "--host [labels...]",
      "the same for this host; without labels, lists those of all hosts",
      labelChanges,
    )
    .option("--require <label>", "the VM only goes to hosts with KEY=VALUE; KEY- ends that", labelChanges)
    .option("--group <name>", "keep the VMs of this group on different hosts, if possible", labelWord)
    .option("--no-group", "take the VM out of its group")
    .option("--no-home", "the VM stays here: the host that it has left for maintenance may not fetch it")
    .action((domain: string | undefined, labels: LabelChanges, options: LabelOptions) => {
      const { host, require: requires, group, home } = options;
      const changes = {
        ...(Object.keys(labels ?? {}).length > 0 && { labels }),
        ...(requires && { requires }),
        ...(group !== undefined && { group: group || null }),
        ...(!home && { home: null }),
      };
      const isChange = Object.keys(changes).length > 0;
      if (host !== undefined && (domain !== undefined || isChange))
        throw new UsageError("--host labels this host, and takes neither a VM nor a rule");
      if (host !== undefined) return withClient(options, (client) => labelHost(client, host, options));
      if (domain === undefined || domain.includes("="))
        throw new UsageError("name a VM first, or label this host with `sojourn label --host KEY=VALUE`");
      return withClient(options, async (client) => {
        const result = await (isChange
          ? client.call("label", { domain, ...changes })
          : labelsOf(client, domain));
        printResult(options, result, ({ name }) => {
          return `${printable(name)}\n${formatFields(labelFields(result)) || "  no labels, and no rules\n"}`;
        });
      });
    });
}

async function labelsOf(client: ControlClient, domain: string): Promise<Api["label"]["result"]> {
  const { id, name, labels, requires, group, home } = await client.call("show", { domain });
  const fields = { ...(labels && { labels }), ...(requires && { requires }), ...(group && { group }) };
  return { domain: id, name, ...fields, ...(home && { home }) };
}

async function labelHost(
  client: ControlClient,
  changes: LabelChanges | true,
  options: ApiOptions,
): Promise<void> {
  if (changes !== true) await client.call("label-host", { labels: changes });
  const hosts = (await client.call("hosts", {}))
    .filter(({ self }) => self || changes === true)
    .map(({ host, hostName, labels = {} }) => ({ host, hostName, labels }))
    .sort((a, b) => (a.hostName < b.hostName ? -1 : 1));
  printResult(options, hosts, () =>
    formatFields(
      hosts.map(({ hostName, labels }) => [printable(hostName), formatLabels(labels) ?? "no labels"]),
    ),
  );
}

export function labelFields({
  labels,
  requires,
  group,
  home,
}: DomainLabelFields): [string, string | undefined][] {
  return [
    ["labels", formatLabels(labels)],
    ["requires", formatLabels(requires)],
    ["group", group],
    [
      "home",
      home &&
        `${home.hostName}; \`sojourn undrain --back\` there fetches it, until ${home.until.slice(0, 10)}`,
    ],
  ];
}

function formatLabels(labels: Labels = {}): string | undefined {
  return labelTexts(labels).join(" ") || undefined;
}
