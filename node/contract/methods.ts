/** All questions to the daemon. Each subject has a file in `questions/`. */

import type { z } from "zod";
import type { Question } from "./method.ts";
import { backupQuestions } from "./methods/backups.ts";
import { clusterQuestions } from "./methods/cluster.ts";
import { courierQuestions } from "./methods/courier.ts";
import { domainQuestions } from "./methods/domains.ts";
import { hostQuestions } from "./methods/host.ts";
import { migrationQuestions } from "./methods/migrations.ts";
import { protectionQuestions } from "./methods/protection.ts";
import { restartQuestions } from "./methods/restarts.ts";
import { statusQuestions } from "./methods/status.ts";
import { trialQuestions } from "./methods/trials.ts";

export const QUESTIONS = {
  ...backupQuestions,
  ...clusterQuestions,
  ...courierQuestions,
  ...domainQuestions,
  ...hostQuestions,
  ...migrationQuestions,
  ...protectionQuestions,
  ...restartQuestions,
  ...statusQuestions,
  ...trialQuestions,
};

type Method = keyof typeof QUESTIONS;

export const API_METHODS = Object.keys(QUESTIONS) as readonly Method[];

export function isApiMethod(method: string): method is Method {
  return Object.hasOwn(QUESTIONS, method);
}

/** Returns a question with all its optional fields, for code that treats all questions alike. */
export function questionOf(method: Method): Question {
  return QUESTIONS[method];
}

/** Turns a schema's errors into a text for the user: the first five wrong parameters, each with its path. */
export function explainIssues(error: z.ZodError): string {
  return error.issues
    .slice(0, 5)
    .map((issue) => (issue.path.length === 0 ? issue.message : `${issue.path.join(".")}: ${issue.message}`))
    .join("; ");
}
