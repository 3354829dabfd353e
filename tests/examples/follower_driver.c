/* Passes messages to the follower. Arguments: prefix, fleet id, authority, capacity, and the bytes that can be written.
 * Reads lines of "topic payload", and prints "result version next-topic" for each. The payload is "x" and hex digits.
 * The file is printed last. Payloads have their exact size on the heap, so that the sanitizer sees a read past one. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "libsodium.h"

static uint8_t slot[1 << 16];
static size_t writable;

static bool write_slot(void *storage, uint32_t offset, const uint8_t *data, size_t size) {
  if (offset + size > writable) return false;
  memcpy((uint8_t *)storage + offset, data, size);
  return true;
}

static void from_hex(uint8_t *to, size_t size, const char *text) {
  if (sodium_hex2bin(to, size, text, 2 * size, NULL, NULL, NULL) != 0) abort();
}

int main(int count, char **arguments) {
  static crypto_generichash_state state;
  static char topic[300], text[20000], next[FF_TOPIC_SIZE];
  ff_config config = {.crypto = &ff_libsodium, .hash_state = &state, .write = write_slot, .storage = slot};
  ff_follower follower;
  if (count != 6 || sodium_init() < 0) abort();
  config.prefix = arguments[1];
  from_hex(config.fleet, sizeof config.fleet, arguments[2]);
  from_hex(config.authority, sizeof config.authority, arguments[3]);
  config.capacity = (uint32_t)atoi(arguments[4]);
  writable = (size_t)atoi(arguments[5]);
  if (!ff_init(&follower, &config, NULL)) return 3;
  while (scanf("%299s %19999s", topic, text) == 2) {
    if (strcmp(topic, "reset") == 0) {
      const ff_release saved = follower.installed;
      ff_init(&follower, &config, &saved);
    }
    const size_t size = strlen(text) / 2;
    uint8_t *payload = malloc(size);
    from_hex(payload, size, text + 1);
    const ff_result result = ff_receive(&follower, topic, payload, size);
    free(payload);
    printf("%d %" PRIu64 " %s\n", (int)result, follower.installed.version, ff_chunk_topic(&follower, next) ? next : "-");
  }
  for (size_t i = 0; i < follower.installed.size; i++) printf("%02x", slot[i]);
  return puts("") < 0;
}
