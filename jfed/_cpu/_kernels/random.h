// The bits of `jax.random.bits`: Threefry-2x32 with 20 rounds (Salmon et al. 2011), which encrypts the number of each.
//
// XLA passes over memory once for every four rounds, which takes a transformer's dropout as long as its products.

#pragma once

#include "runtime.h"

typedef uint32_t Words32 __attribute__((vector_size(VECTOR_BYTES), aligned(4), may_alias));
enum { WORDS = VECTOR_BYTES / 4, DRAWN_AT_ONCE = 4, DRAWS_OF_TASK = 1 << 18 };

typedef struct {
  const uint32_t *keys;  // [keys, 2]
  uint32_t *bits;        // [keys, count]
  Int count, tasks_of_key;
} Draws;

// Encrypts the numbers from `first` on; several vectors hide each other's latency.
INLINE void encrypt(const uint32_t *key, uint32_t first, Words32 *bits) {
  static const int turns[2][4] = {{13, 15, 26, 6}, {17, 29, 16, 24}};
  const uint32_t words[3] = {key[0], key[1], key[0] ^ key[1] ^ 0x1BD11BDA};
  Words32 x[DRAWN_AT_ONCE], y[DRAWN_AT_ONCE], lane;
  for (int i = 0; i < WORDS; i++) lane[i] = i;
  UNROLLED for (int i = 0; i < DRAWN_AT_ONCE; i++) {
    x[i] = (Words32){0} + words[0], y[i] = lane + (first + i * WORDS + words[1]);
  }
  UNROLLED for (int group = 0; group < 5; group++) {
    UNROLLED for (int i = 0; i < DRAWN_AT_ONCE; i++) {
      UNROLLED for (int round = 0; round < 4; round++) {
        int turn = turns[group % 2][round];
        x[i] += y[i];
        y[i] = (y[i] << turn | y[i] >> (32 - turn)) ^ x[i];
      }
      x[i] += words[(group + 1) % 3], y[i] += words[(group + 2) % 3] + group + 1;
    }
  }
  UNROLLED for (int i = 0; i < DRAWN_AT_ONCE; i++) bits[i] = x[i] ^ y[i];
}

static void draw_task(const void *job, Int task, real *scratch) {
  const Draws *d = job;
  Int key = task / d->tasks_of_key, first = task % d->tasks_of_key * DRAWS_OF_TASK;
  for (Int end = least(d->count, first + DRAWS_OF_TASK); first < end; first += DRAWN_AT_ONCE * WORDS) {
    Words32 last[DRAWN_AT_ONCE];
    uint32_t *to = d->bits + key * d->count + first;
    bool is_short = end - first < DRAWN_AT_ONCE * WORDS;
    encrypt(d->keys + 2 * key, first, is_short ? last : (Words32 *)to);
    if (is_short) memcpy(to, last, (end - first) * 4);
  }
}

// keys [K, 2] -> bits [K, count], both uint32; the count is below 2^32.
static bool random_bits(const Call *call) {
  const XLA_FFI_Buffer *keys = call->args.args[0], *bits = result(call, 0);
  Draws d = {keys->data, bits->data, bits->dims[1], divided_up(bits->dims[1], DRAWS_OF_TASK)};
  return run(call, draw_task, &d, bits->dims[0] * d.tasks_of_key, 0);
}
