/* Runs the follower on Linux. Two files stand for two flash slots, and libmosquitto for the board's MQTT client.
 *
 *   apt install gcc libc6-dev libsodium-dev libmosquitto-dev
 *   cc -std=c99 host.c follower.c -lsodium -lmosquitto -o follow
 */
#define _POSIX_C_SOURCE 200809L

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <mosquitto.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "follower.h"
#include "libsodium.h"

enum { CAPACITY = 8 << 20, KEEPALIVE_SECONDS = 60, RECONNECT_SECONDS = 2, RETRY_SECONDS = 60 };

static const char USAGE[] =
    "Usage: follow HOST PORT NAME PREFIX FLEET_ID AUTHORITY\n"
    "\n"
    "Follows a fleet's releases. Reads ca.pem, cert.pem and key.pem in the current directory, and writes models there.\n"
    "FLEET_ID and AUTHORITY are in hex.\n"
    "\n"
    "Example: follow broker.example.com 8883 mcu-01 ff1/demo/_/b/ \"$FLEET_ID\" \"$AUTHORITY\"\n";
static const char *const SLOTS[] = {"slot0.tflite", "slot1.tflite"};
static const char *const REJECTIONS[] = {
    [FF_MALFORMED] = "the header has an unknown layout or format",
    [FF_WRONG_FLEET] = "the header has another fleet id than FLEET_ID",
    [FF_WRONG_SIGNER] = "the signer is not a coordinator that AUTHORITY certified",
    [FF_BAD_SIGNATURE] = "the header's signature is invalid",
    [FF_REPLAYED] = "a later release is known",
    [FF_TOO_LARGE] = "the file does not fit into a slot",
    [FF_BAD_FILE] = "the file does not match its header",
    [FF_WRITE_FAILED] = "the spare slot cannot be written",
};

/* What survives a reset. It is replaced in one step, so that the release and the slot always belong together. */
static struct {
  ff_release release;
  bool slot;
} saved;
static ff_follower follower;
static char subscribed[FF_TOPIC_SIZE]; /* The chunk topic, or an empty string. */
static time_t retry_at;

static void fail(const char *what, const char *why) {
  fprintf(stderr, "follow: %s: %s\n", what, why);
  exit(1);
}

static bool write_file(const char *path, uint32_t offset, const void *data, size_t size) {
  const int file = open(path, O_WRONLY | O_CREAT | (offset == 0 ? O_TRUNC : 0), 0644);
  if (file < 0) return false;
  const bool written = pwrite(file, data, size, (off_t)offset) == (ssize_t)size && fsync(file) == 0;
  return close(file) == 0 && written;
}

static bool write_spare_slot(void *storage, uint32_t offset, const uint8_t *data, size_t size) {
  (void)storage;
  return write_file(SLOTS[!saved.slot], offset, data, size);
}

static void report(void) { printf("version %" PRIu64 " is in %s\n", saved.release.version, SLOTS[saved.slot]); }

static void load(void) {
  FILE *file = fopen("state", "rb");
  if (!file && errno == ENOENT) return;
  if (!file) fail("cannot open the file `state`", strerror(errno));
  if (fread(&saved, sizeof saved, 1, file) != 1) fail("the file `state` is too short", "delete it to start again");
  fclose(file);
  report();
}

static void save(void) {
  saved.release = follower.installed;
  if (!write_file("state.new", 0, &saved, sizeof saved) || rename("state.new", "state") != 0)
    fail("cannot write the file `state`", strerror(errno));
  report();
}

/* One chunk is subscribed to at a time, so the broker sends no more than a board can hold. */
static void subscribe_to_next_chunk(struct mosquitto *client) {
  char topic[FF_TOPIC_SIZE] = "";
  if (time(NULL) >= retry_at) ff_chunk_topic(&follower, topic);
  if (strcmp(topic, subscribed) == 0) return;
  if (subscribed[0]) mosquitto_unsubscribe(client, NULL, subscribed);
  if (topic[0]) mosquitto_subscribe(client, NULL, topic, 1);
  strcpy(subscribed, topic);
}

static void on_connect(struct mosquitto *client, void *user, int code) {
  (void)user;
  if (code != 0) {
    fprintf(stderr, "follow: %s\n", mosquitto_connack_string(code));
    return;
  }
  char topic[FF_TOPIC_SIZE];
  ff_header_topic(&follower, topic);
  mosquitto_subscribe(client, NULL, topic, 1);
  subscribed[0] = '\0'; /* The session is clean. */
}

static void on_message(struct mosquitto *client, void *user, const struct mosquitto_message *message) {
  (void)user;
  const ff_result result = ff_receive(&follower, message->topic, message->payload, (size_t)message->payloadlen);
  if (result == FF_INSTALLED) saved.slot = !saved.slot;
  if (result == FF_INSTALLED || result == FF_RENEWED) save();
  if (result >= FF_MALFORMED) fprintf(stderr, "follow: rejected %s: %s\n", message->topic, REJECTIONS[result]);
  if (result >= FF_BAD_FILE) retry_at = time(NULL) + RETRY_SECONDS;
  subscribe_to_next_chunk(client);
}

static void parse_hex(const char *name, const char *text, uint8_t *to, size_t size) {
  if (strlen(text) == 2 * size && sodium_hex2bin(to, size, text, 2 * size, NULL, NULL, NULL) == 0) return;
  fprintf(stderr, "follow: %s must be %zu hex digits, not \"%s\"\n", name, 2 * size, text);
  exit(2);
}

int main(int count, char **arguments) {
  if (count != 7) {
    const bool asked = count == 2 && strcmp(arguments[1], "--help") == 0;
    fputs(USAGE, asked ? stdout : stderr);
    return asked ? 0 : 2;
  }
  setvbuf(stdout, NULL, _IOLBF, 0);
  if (sodium_init() < 0) fail("libsodium", "initialization failed");
  static crypto_generichash_state hash_state;
  static ff_config config = {
      .capacity = CAPACITY, .crypto = &ff_libsodium, .hash_state = &hash_state, .write = write_spare_slot};
  config.prefix = arguments[4];
  parse_hex("FLEET_ID", arguments[5], config.fleet, sizeof config.fleet);
  parse_hex("AUTHORITY", arguments[6], config.authority, sizeof config.authority);
  load();
  if (!ff_init(&follower, &config, &saved.release)) fail("PREFIX is too long", "raise FF_TOPIC_SIZE");

  mosquitto_lib_init();
  struct mosquitto *client = mosquitto_new(arguments[3], true, NULL);
  if (!client) fail("cannot create the MQTT client", strerror(errno));
  if (mosquitto_tls_set(client, "ca.pem", NULL, "cert.pem", "key.pem", NULL) != MOSQ_ERR_SUCCESS)
    fail("cannot read ca.pem, cert.pem or key.pem", "copy them from the identity's directory tls/");
  mosquitto_connect_callback_set(client, on_connect);
  mosquitto_message_callback_set(client, on_message);
  for (;;) {
    int status = mosquitto_connect(client, arguments[1], atoi(arguments[2]), KEEPALIVE_SECONDS);
    if (status == MOSQ_ERR_INVAL) fail("HOST or PORT is invalid", "see follow --help");
    while (status == MOSQ_ERR_SUCCESS && (status = mosquitto_loop(client, 1000, 1)) == MOSQ_ERR_SUCCESS)
      subscribe_to_next_chunk(client);
    fprintf(stderr, "follow: no connection to %s:%s: %s\n", arguments[1], arguments[2], mosquitto_strerror(status));
    sleep(RECONNECT_SECONDS);
  }
}
