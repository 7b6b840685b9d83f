/** Makes the body of a message whose fields are all flags, integers, names or texts. */

import type { FieldReader, FieldWriter } from "./fields.ts";
import type { MessageBody, TypedMessage } from "./message-body.ts";
import { CODE_LENGTH_MAX, GENERATION, ID_LENGTH_MAX } from "./shared-fields.ts";

type Field<T> = { write(value: T, to: FieldWriter): void; read(from: FieldReader, name: string): T };

const named = (lengthMax: number): Field<string> => ({
  write: (value, to) => to.name(value, lengthMax),
  read: (from, name) => from.name(name, lengthMax),
});

const integer: Field<number> = {
  write: (value, to) => to.integer(value),
  read: (from, name) => from.integer(name),
};

export const FIELD = {
  integer,
  generation: { ...integer, read: (from, name) => from.integer(name, GENERATION) } satisfies Field<number>,
  flag: {
    write: (value, to) => to.integer(Number(value)),
    read: (from, name) => from.integer(name, { min: 0, max: 1 }) === 1,
  } satisfies Field<boolean>,
  id: named(ID_LENGTH_MAX),
  code: named(CODE_LENGTH_MAX),
  text: {
    write: (value, to) => to.text(value),
    read: (from, name) => from.text(name),
  } satisfies Field<string>,
} as const;

/** Returns the writer and reader of one message type. Its fields are sent in the order in which `fields` lists them. */
export function plainBody<M extends TypedMessage>(
  type: NoInfer<M["type"]>,
  number: number,
  fields: NoInfer<{ readonly [Name in Exclude<keyof M, "type">]: Field<M[Name]> }>,
): MessageBody<M> {
  const list = Object.entries<Field<unknown>>(fields);
  return {
    number,
    write(message, to) {
      for (const [name, field] of list) field.write(message[name as keyof M], to);
      return undefined;
    },
    read(from) {
      const message: Record<string, unknown> = { type };
      for (const [name, field] of list) message[name] = field.read(from, name);
      return message as M;
    },
  };
}
