/** The OpenSSL in Node's executable, set up for TLS 1.3 with a pre-shared key. */

import { systemCalls } from "../../system/libc.ts";

const [SET_MIN_VERSION, TLS_1_3, VERIFY_PEER] = [123, 0x304, 1];
const IDENTITY = "pipeline\0";

/** Returns undefined if Node's executable does not export these functions. */
export const openssl = systemCalls((libc, koffi) => {
  const own = koffi.load(null);
  let presentKey: Uint8Array = new Uint8Array(0);
  const giveKey = (into: unknown): number => {
    new Uint8Array(koffi.view(into, presentKey.length)).set(presentKey);
    return presentKey.length;
  };
  const asClient = (...[, , identity, , into]: unknown[]): number => {
    Buffer.from(koffi.view(identity, IDENTITY.length)).write(IDENTITY);
    return giveKey(into);
  };
  const asServer = (...[, , into]: unknown[]): number => giveKey(into);
  const ClientKey = koffi.pointer(
    koffi.proto("uint", ["void *", "void *", "void *", "uint", "void *", "uint"]),
  );
  const ServerKey = koffi.pointer(koffi.proto("uint", ["void *", "void *", "void *", "uint"]));

  const context: unknown = own.func("void *SSL_CTX_new(void *)")(own.func("void *TLS_method()")());
  own.func("long SSL_CTX_ctrl(void *, int, long, void *)")(context, SET_MIN_VERSION, TLS_1_3, null);
  own.func("int SSL_CTX_set_ciphersuites(void *, const char *)")(context, "TLS_AES_128_GCM_SHA256");
  own.func("int SSL_CTX_set_num_tickets(void *, size_t)")(context, 0);
  const setClientKey = own.func("SSL_CTX_set_psk_client_callback", "void", ["void *", ClientKey]);
  const setServerKey = own.func("SSL_CTX_set_psk_server_callback", "void", ["void *", ServerKey]);
  setClientKey(context, koffi.register(asClient, ClientKey));
  setServerKey(context, koffi.register(asServer, ServerKey));

  const create = own.func("void *SSL_new(void *context)");
  const beClient = own.func("void SSL_set_connect_state(void *ssl)");
  const beServer = own.func("void SSL_set_accept_state(void *ssl)");
  const verify = own.func("void SSL_set_verify(void *ssl, int mode, void *callback)");
  const handshake = own.func("int SSL_do_handshake(void *ssl)");
  return {
    create: (role: "client" | "server"): unknown => {
      const ssl: unknown = create(context);
      (role === "client" ? beClient : beServer)(ssl);
      // No certificate is trusted, so a server that shows one in place of the key is refused.
      if (role === "client") verify(ssl, VERIFY_PEER, null);
      return ssl;
    },
    /** Goes on with the handshake as far as it can. Returns 1 when that is complete. */
    handshake: (ssl: unknown, key: Uint8Array): number => {
      presentKey = key;
      try {
        return handshake(ssl);
      } finally {
        presentKey = new Uint8Array(0);
      }
    },
    free: own.func("void SSL_free(void *ssl)"),
    hasUsedKey: own.func("int SSL_session_reused(void *ssl)"),
    updateKey: own.func("int SSL_key_update(void *ssl, int asksPeer)"),
    setBios: own.func("void SSL_set_bio(void *ssl, void *reading, void *writing)"),
    want: own.func("int SSL_want(void *ssl)"),
    write: own.func("int SSL_write(void *ssl, const void *from, int bytes)"),
    clearErrors: own.func("void ERR_clear_error()"),
    bioTypes: {
      memory: own.func("void *BIO_s_mem()")() as unknown,
      buffer: own.func("void *BIO_f_buffer()")() as unknown,
      tls: own.func("void *BIO_f_ssl()")() as unknown,
    },
    bio: own.func("void *BIO_new(void *type)"),
    socketBio: own.func("void *BIO_new_socket(int fd, int closes)"),
    freeBios: own.func("void BIO_free_all(void *first)"),
    push: own.func("void *BIO_push(void *first, void *next)"),
    control: own.func("long BIO_ctrl(void *bio, int command, long value, void *pointer)"),
    flags: own.func("int BIO_test_flags(void *bio, int flags)"),
    clearFlags: own.func("void BIO_clear_flags(void *bio, int flags)"),
    readBio: own.func("int BIO_read(void *bio, void *into, int bytes)"),
    writeBio: own.func("int BIO_write(void *bio, const void *from, int bytes)"),
    bytesRead: own.func("uint64_t BIO_number_read(void *bio)"),
    bytesWritten: own.func("uint64_t BIO_number_written(void *bio)"),
    shutdown: libc.func("int shutdown(int fd, int how)"),
  };
});
