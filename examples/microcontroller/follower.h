/* Follows a FleetFed fleet's releases on a microcontroller. See docs/how-to/microcontrollers.md.
 *
 * This is C99 without heap, clock, I/O or global state. The caller owns the MQTT client:
 *
 *   1. Subscribe to ff_header_topic(), and stay subscribed.
 *   2. Pass every message to ff_receive().
 *   3. While ff_chunk_topic() names a topic, be subscribed to it. It changes with each chunk.
 */
#ifndef FLEETFED_FOLLOWER_H
#define FLEETFED_FOLLOWER_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define FF_CHUNK_SIZE 4096 /* Bytes of every chunk but the last. No message is larger. */
#define FF_TOPIC_SIZE 256  /* Bytes of a buffer for a topic. */

/* Ed25519 (RFC 8032) and unkeyed BLAKE2b with a 32-byte digest (RFC 7693). */
typedef struct {
  bool (*verify)(const uint8_t signature[64], const uint8_t *message, size_t size, const uint8_t key[32]);
  void (*hash_start)(void *state);
  void (*hash_update)(void *state, const uint8_t *data, size_t size);
  void (*hash_finish)(void *state, uint8_t digest[32]);
} ff_crypto;

typedef struct {
  const char *prefix;    /* What precedes "micro" in topics, such as "ff1/demo/_/b/". */
  uint8_t fleet[16];     /* The fleet id that headers must have. */
  uint8_t authority[32]; /* The public key of the fleet's authority. */
  uint32_t capacity;     /* Bytes of the largest file that fits. */
  const ff_crypto *crypto;
  void *hash_state; /* Passed to the hash functions. */
  /* Stores a part of a download, and returns whether that succeeded. Offset 0 starts a new file.
   * The data is not verified yet, so it must not overwrite the model in use. */
  bool (*write)(void *storage, uint32_t offset, const uint8_t *data, size_t size);
  void *storage; /* Passed to write. */
} ff_config;

typedef struct {
  uint64_t version; /* The model version. It goes down at a rollback. */
  uint64_t decided; /* When the release was decided, in unix milliseconds. It never goes down. */
  uint32_t size;    /* Bytes of the file. */
  uint8_t hash[32]; /* BLAKE2b-256 of the file. */
} ff_release;

typedef struct {
  const ff_config *config;
  ff_release installed; /* Keep it in flash: it is the only protection against replays after a reset. */
  ff_release pending;   /* The download; its size is 0 if there is none. */
  uint32_t received;    /* Bytes of the download. */
} ff_follower;

typedef enum {
  FF_UNCHANGED,   /* A repeated message, a cleared topic, or a chunk that is not the next one. */
  FF_DOWNLOADING, /* A new header or a chunk was accepted. */
  FF_INSTALLED,   /* The written file is complete and verified. Save `installed`, and switch to that file. */
  FF_RENEWED,     /* The file in use was released again. Save `installed`. */
  /* Rejections. None of them changes `installed`. */
  FF_MALFORMED,     /* The header has another layout, format or kind. */
  FF_WRONG_FLEET,   /* It has another fleet id. */
  FF_WRONG_SIGNER,  /* Its certificate is not one that the authority issued to a coordinator. */
  FF_BAD_SIGNATURE, /* It is not what the coordinator signed. */
  FF_REPLAYED,      /* A later decision is known. */
  FF_TOO_LARGE,     /* The file exceeds `capacity`. */
  /* After these two, the download starts again. Pause before you subscribe, or a lasting fault wears out the flash. */
  FF_BAD_FILE,    /* A chunk has the wrong size, or the file has the wrong hash. */
  FF_WRITE_FAILED /* `write` returned false. */
} ff_result;

/* Starts a follower. `config` must outlive it. `installed` is what was saved last, or NULL at the first start.
 * Returns false if the prefix leaves too little room in FF_TOPIC_SIZE. */
bool ff_init(ff_follower *follower, const ff_config *config, const ff_release *installed);

/* Writes the topic of the signed header. */
void ff_header_topic(const ff_follower *follower, char topic[FF_TOPIC_SIZE]);

/* Writes the topic of the next chunk. Without a download, it writes an empty string and returns false. */
bool ff_chunk_topic(const ff_follower *follower, char topic[FF_TOPIC_SIZE]);

/* Handles one MQTT message. `topic` ends with a null character. */
ff_result ff_receive(ff_follower *follower, const char *topic, const uint8_t *payload, size_t size);

#ifdef __cplusplus
}
#endif
#endif
