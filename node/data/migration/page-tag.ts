/**
 * Computes the tag by which two hosts compare a page of memory (PROTOCOL.md §2.9): GMAC, with the page's number as the
 * nonce. The key must be random, and unknown to the guest: with the key, two pages with one tag are easy to make.
 */

import { createCipheriv } from "node:crypto";
import { PAGE_TAG_SIZE_BYTES } from "../../../protocol/limits.ts";
import { systemCalls } from "../../system/libc.ts";

/** Writes the page's tag to the beginning of `tag`. */
export type Tagger = (number: number, page: Uint8Array, tag: Uint8Array) => void;

const NONCE_BYTES = 12;
const EVP_CTRL_AEAD_GET_TAG = 0x10;

/** Node's own OpenSSL. `node:crypto` sets a cipher up anew for each page, and so takes three times as long. */
const openSsl = systemCalls((_libc, koffi) => {
  const own = koffi.load(null as never);
  const free = own.func("void EVP_CIPHER_CTX_free(void *context)");
  return {
    gcm: own.func("void *EVP_aes_128_gcm()")(),
    context: own.func("void *EVP_CIPHER_CTX_new()"),
    begin: own.func(
      "int EVP_EncryptInit_ex(void *context, void *cipher, void *engine, void *key, void *nonce)",
    ),
    add: own.func("int EVP_EncryptUpdate(void *context, void *into, void *count, void *from, int bytes)"),
    end: own.func("int EVP_EncryptFinal_ex(void *context, void *into, void *count)"),
    control: own.func("int EVP_CIPHER_CTX_ctrl(void *context, int command, int bytes, void *tag)"),
    contexts: new FinalizationRegistry((context: unknown) => free(context)),
  };
});

export function taggerFor(key: Uint8Array): Tagger {
  return nativeTagger(key) ?? portableTagger(key);
}

export function portableTagger(key: Uint8Array): Tagger {
  const nonce = Buffer.alloc(NONCE_BYTES);
  return (number, page, tag) => {
    nonce.writeUIntBE(number, 6, 6);
    const cipher = createCipheriv("aes-128-gcm", key, nonce).setAAD(page);
    cipher.final();
    tag.set(cipher.getAuthTag());
  };
}

/** Returns undefined if this Node does not export OpenSSL's functions. */
export function nativeTagger(key: Uint8Array): Tagger | undefined {
  const ssl = openSsl();
  if (ssl === undefined) return undefined;
  const [context, nonce, unused] = [ssl.context(), Buffer.alloc(NONCE_BYTES), Buffer.alloc(16)];
  const tagger: Tagger = (number, page, tag) => {
    nonce.writeUIntBE(number, 6, 6);
    const isDone =
      ssl.begin(context, null, null, null, nonce) === 1 &&
      ssl.add(context, null, unused, page, page.length) === 1 &&
      ssl.end(context, unused, unused) === 1 &&
      ssl.control(context, EVP_CTRL_AEAD_GET_TAG, PAGE_TAG_SIZE_BYTES, tag) === 1;
    if (!isDone) throw new Error("OpenSSL could not compute a page's tag");
  };
  ssl.contexts.register(tagger, context);
  return ssl.begin(context, ssl.gcm, null, key, null) === 1 ? tagger : undefined;
}
