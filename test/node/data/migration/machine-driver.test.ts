import { describe, expect, it } from "vitest";
import { type MachineDeps, MachineDriver } from "../../../../node/data/migration/machine-driver.ts";

type State = { seen: readonly string[] };
type Effect = { name: string };

function driver(deps: Partial<MachineDeps<State, string, Effect>>): MachineDriver<State, string, Effect> {
  return new MachineDriver<State, string, Effect>(
    { seen: [] },
    {
      step: ({ seen }, event) => [{ seen: [...seen, event] }, []],
      perform: () => undefined,
      changed: () => undefined,
      failed: (error) => {
        throw error;
      },
      workFailed: (error) => {
        throw error;
      },
      ...deps,
    },
  );
}

describe("when the effects of a state machine are performed", () => {
  it("a state machine's effect begins only when the one before it is done", async () => {
    const trace: string[] = [];
    const gate = Promise.withResolvers<void>();
    const machine = driver({
      step: (state) => [state, [{ name: "persist" }, { name: "send" }]],
      perform: async ({ name }) => {
        trace.push(`${name} begins`);
        if (name === "persist") await gate.promise;
        trace.push(`${name} ends`);
      },
    });
    machine.post("go");
    await Promise.resolve();
    await Promise.resolve();
    expect(trace).toEqual(["persist begins"]);
    gate.resolve();
    await machine.idle();
    expect(trace).toEqual(["persist begins", "persist ends", "send begins", "send ends"]);
  });

  it("a state machine gets an event only when the effects of the event before it are done", async () => {
    const trace: string[] = [];
    const machine = driver({
      step: (state, event) => [state, [{ name: event }]],
      perform: async ({ name }) => {
        trace.push(`${name} begins`);
        await Promise.resolve();
        trace.push(`${name} ends`);
      },
    });
    machine.post("a");
    machine.post("b");
    await machine.idle();
    expect(trace).toEqual(["a begins", "a ends", "b begins", "b ends"]);
  });

  it("an event that an effect posts waits for the effects behind that one", async () => {
    const trace: string[] = [];
    const machine: MachineDriver<State, string, Effect> = driver({
      step: (state, event) => {
        trace.push(event);
        return [state, event === "go" ? [{ name: "answers at once" }, { name: "second" }] : []];
      },
      perform: ({ name }) => {
        trace.push(name);
        if (name === "answers at once") machine.post("answer");
      },
    });
    machine.post("go");
    await machine.idle();
    expect(trace).toEqual(["go", "answers at once", "second", "answer"]);
  });

  it("a failed effect reaches the state machine before all events that were posted meanwhile", async () => {
    const machine: MachineDriver<State, string, Effect> = driver({
      step: ({ seen }, event) => [{ seen: [...seen, event] }, event === "go" ? [{ name: "breaks" }] : []],
      perform: () => {
        machine.post("later");
        throw new Error("it broke");
      },
      failed: () => "failed",
    });
    machine.post("go");
    await machine.idle();
    expect(machine.state.seen).toEqual(["go", "failed", "later"]);
  });

  it("a state machine that was stopped gets no more events", async () => {
    const machine = driver({});
    machine.post("a");
    await machine.stop();
    machine.post("b");
    await machine.idle();
    expect(machine.state.seen).not.toContain("b");
  });
});
