/* The follower's cryptography from libsodium. Call sodium_init() first. The hash state is a crypto_generichash_state. */
#ifndef FLEETFED_LIBSODIUM_H
#define FLEETFED_LIBSODIUM_H

#include <sodium.h>

#include "follower.h"

static bool verify(const uint8_t signature[64], const uint8_t *message, size_t size, const uint8_t key[32]) {
  return crypto_sign_verify_detached(signature, message, size, key) == 0;
}

static void hash_start(void *state) { crypto_generichash_init(state, NULL, 0, 32); }

static void hash_update(void *state, const uint8_t *data, size_t size) { crypto_generichash_update(state, data, size); }

static void hash_finish(void *state, uint8_t digest[32]) { crypto_generichash_final(state, digest, 32); }

static const ff_crypto ff_libsodium = {verify, hash_start, hash_update, hash_finish};

#endif
