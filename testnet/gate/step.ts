/** The types of the release gate's table. */

/** Something that a machine must have for a step. */
export type Need = { name: string; isMet(): boolean };

/** Nested hosts that stay, paused, from one step to the next. */
export type KeptHosts = {
  /** Their processes have a path in this folder on their command lines. */
  folder: string;
  /** The shell command that ends them. */
  end: string;
};

export type Step = {
  name: string;
  shows: string;
  /** A shell command that runs in the clone's top folder. The step passes if it exits with 0. */
  command: string;
  needs: readonly Need[];
  /** An estimate for two cores. */
  minutes: number;
  limitMinutes: number;
  seeds?: string;
  /** True if it runs on nested hosts. Only such a step's pass can be carried over to a later commit. */
  isNested?: boolean;
  /** A shell command that downloads or builds what the step uses. If it fails, the step is not run. */
  setup?: string;
  /** Steps with the same hosts form a series: each continues from where the one before it has ended. */
  hosts?: KeptHosts;
};

export type Table = {
  /** A shell command that installs and builds in the clone, before the first step. */
  setup: string;
  steps: readonly Step[];
};
