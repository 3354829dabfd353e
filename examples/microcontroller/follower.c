/* The layouts are specified in docs/reference/wire.md. No C library is needed, so strings have local helpers. */
#include "follower.h"

/* Offsets in the signed header. */
enum {
  FLEET = 8,
  BODY_SIZE = 88,
  EXTENSION_SIZE = 96,
  CERTIFICATE_SIZE = 98,
  BODY_HASH = 100,
  VERSION = 132,
  DECIDED = 140,
  SIGNATURE = 148,
  CERTIFICATE = 212
};
/* Offsets in a certificate. */
enum { PUBLIC_KEY = 30, NAMES = 78 };
enum {
  SIGNATURE_SIZE = 64,
  MIN_CERTIFICATE = NAMES + 4 + SIGNATURE_SIZE,
  MAX_CERTIFICATE = 512,
  MAX_SUFFIX = sizeof "micro/0123456789abcdef0123456789abcdef/1048575"
};

/* Magic, format 4, kind micro_release, no flags. */
static const uint8_t HEADER_START[] = {'F', 'F', 'M', '1', 4, 21, 0, 0};
/* Magic, version 1, role coordinator. */
static const uint8_t CERTIFICATE_START[] = {'F', 'F', 'I', 'D', 1, 2};
/* What precedes the signed bytes. The null character that ends each literal is not part of it. */
static const char HEADER_CONTEXT[] = "fleetfed/1 signature\0\015micro_release";
static const char CERTIFICATE_CONTEXT[] = "fleetfed/1 certificate\0";

static void copy(uint8_t *to, const uint8_t *from, size_t size) {
  while (size--) *to++ = *from++;
}

static bool equal(const uint8_t *a, const uint8_t *b, size_t size) {
  while (size--)
    if (*a++ != *b++) return false;
  return true;
}

static bool equal_text(const char *a, const char *b) {
  while (*a && *a == *b) a++, b++;
  return *a == *b;
}

/* Copies a string, and returns the position of its null character. */
static char *append(char *to, const char *text) {
  while ((*to = *text++)) to++;
  return to;
}

static uint64_t little_endian(const uint8_t *data, size_t size) {
  uint64_t value = 0;
  while (size--) value = value << 8 | data[size];
  return value;
}

/* Returns whether `size` bytes of `data` are followed by their signature. */
static bool is_signed(const ff_config *config, const char *context, size_t context_size, const uint8_t *data,
                      size_t size, const uint8_t *key) {
  uint8_t message[sizeof CERTIFICATE_CONTEXT + MAX_CERTIFICATE];
  copy(message, (const uint8_t *)context, context_size);
  copy(message + context_size, data, size);
  return config->crypto->verify(data + size, message, context_size + size, key);
}

static bool is_well_formed(const uint8_t *header, size_t size) {
  return size >= CERTIFICATE + MIN_CERTIFICATE && size <= CERTIFICATE + MAX_CERTIFICATE &&
         equal(header, HEADER_START, sizeof HEADER_START) && little_endian(header + BODY_SIZE, 4) > 0 &&
         little_endian(header + EXTENSION_SIZE, 2) == SIGNATURE - VERSION &&
         little_endian(header + CERTIFICATE_SIZE, 2) == size - CERTIFICATE;
}

static bool is_coordinator(const ff_config *config, const uint8_t *certificate, size_t size) {
  return equal(certificate, CERTIFICATE_START, sizeof CERTIFICATE_START) &&
         is_signed(config, CERTIFICATE_CONTEXT, sizeof CERTIFICATE_CONTEXT - 1, certificate, size - SIGNATURE_SIZE,
                   config->authority);
}

static bool same_file(const ff_release *a, const ff_release *b) {
  return a->size == b->size && equal(a->hash, b->hash, sizeof a->hash);
}

static void end_download(ff_follower *follower) {
  follower->pending.size = 0;
  follower->received = 0;
}

/* Acts on a verified release. Versions go down at a rollback, so the time of the decision orders releases. */
static ff_result follow(ff_follower *follower, const ff_release *release) {
  if (release->decided < follower->installed.decided || release->decided < follower->pending.decided)
    return FF_REPLAYED;
  if (release->decided == follower->installed.decided) return FF_UNCHANGED;
  if (same_file(release, &follower->installed)) {
    follower->installed = *release;
    end_download(follower);
    return FF_RENEWED;
  }
  if (release->size > follower->config->capacity) return FF_TOO_LARGE;
  const bool continues = same_file(release, &follower->pending);
  follower->pending = *release;
  if (continues) return FF_UNCHANGED;
  follower->received = 0;
  return FF_DOWNLOADING;
}

static ff_result receive_header(ff_follower *follower, const uint8_t *header, size_t size) {
  const ff_config *config = follower->config;
  if (!is_well_formed(header, size)) return FF_MALFORMED;
  if (!equal(header + FLEET, config->fleet, sizeof config->fleet)) return FF_WRONG_FLEET;
  if (!is_coordinator(config, header + CERTIFICATE, size - CERTIFICATE)) return FF_WRONG_SIGNER;
  const uint8_t *key = header + CERTIFICATE + PUBLIC_KEY;
  if (!is_signed(config, HEADER_CONTEXT, sizeof HEADER_CONTEXT - 1, header, SIGNATURE, key)) return FF_BAD_SIGNATURE;

  ff_release release;
  release.version = little_endian(header + VERSION, 8);
  release.decided = little_endian(header + DECIDED, 8);
  release.size = (uint32_t)little_endian(header + BODY_SIZE, 4);
  copy(release.hash, header + BODY_HASH, sizeof release.hash);
  return follow(follower, &release);
}

static ff_result restart_download(ff_follower *follower, ff_result reason) {
  follower->received = 0;
  return reason;
}

static ff_result receive_chunk(ff_follower *follower, const uint8_t *chunk, size_t size) {
  const ff_config *config = follower->config;
  const uint32_t missing = follower->pending.size - follower->received;
  if (size != (missing < FF_CHUNK_SIZE ? missing : FF_CHUNK_SIZE)) return restart_download(follower, FF_BAD_FILE);
  if (!config->write(config->storage, follower->received, chunk, size))
    return restart_download(follower, FF_WRITE_FAILED);
  if (follower->received == 0) config->crypto->hash_start(config->hash_state);
  config->crypto->hash_update(config->hash_state, chunk, size);
  follower->received += (uint32_t)size;
  if (size < missing) return FF_DOWNLOADING;

  uint8_t hash[32];
  config->crypto->hash_finish(config->hash_state, hash);
  if (!equal(hash, follower->pending.hash, sizeof hash)) return restart_download(follower, FF_BAD_FILE);
  follower->installed = follower->pending;
  end_download(follower);
  return FF_INSTALLED;
}

bool ff_init(ff_follower *follower, const ff_config *config, const ff_release *installed) {
  static const ff_release none = {0};
  follower->config = config;
  follower->installed = installed ? *installed : none;
  follower->pending = none;
  follower->received = 0;
  size_t length = 0;
  while (config->prefix[length]) length++;
  return length + MAX_SUFFIX <= FF_TOPIC_SIZE;
}

void ff_header_topic(const ff_follower *follower, char topic[FF_TOPIC_SIZE]) {
  append(append(topic, follower->config->prefix), "micro");
}

bool ff_chunk_topic(const ff_follower *follower, char topic[FF_TOPIC_SIZE]) {
  static const char digits[] = "0123456789abcdef";
  topic[0] = '\0';
  if (follower->pending.size == 0) return false;
  char *end = append(append(topic, follower->config->prefix), "micro/");
  for (size_t i = 0; i < 16; i++) {
    *end++ = digits[follower->pending.hash[i] >> 4];
    *end++ = digits[follower->pending.hash[i] & 15];
  }
  *end++ = '/';
  const uint32_t index = follower->received / FF_CHUNK_SIZE;
  uint32_t place = 1;
  while (index / place >= 10) place *= 10;
  for (; place; place /= 10) *end++ = digits[index / place % 10];
  *end = '\0';
  return true;
}

ff_result ff_receive(ff_follower *follower, const char *topic, const uint8_t *payload, size_t size) {
  char expected[FF_TOPIC_SIZE];
  if (size == 0) return FF_UNCHANGED;
  ff_header_topic(follower, expected);
  if (equal_text(topic, expected)) return receive_header(follower, payload, size);
  if (ff_chunk_topic(follower, expected) && equal_text(topic, expected)) return receive_chunk(follower, payload, size);
  return FF_UNCHANGED;
}
