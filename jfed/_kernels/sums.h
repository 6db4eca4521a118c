// Sums over the pixels of each image and channel, of which normalisation and its gradient are made.
//
// Notation: B images of P pixels and C channels.

#pragma once

#include "runtime.h"

enum {
  RUN = 64,                // pixels that are added up by themselves, so that rounding does not grow with the image
  TASK_NUMBERS = 1 << 16,  // a task takes as many images as have so many numbers
};

typedef struct {
  Int images, pixels, channels, images_of_task;
  const real *a, *x;      // [B, P, C]
  real *sums, *products;  // [B, C]
} Sums;

// Adds some pixels of `n` channels, at most LANES, to their sums.
INLINE void add_run(const real *a, const real *x, Int pixels, Int channels, Int n, real *sums, real *products) {
  Vector sum = {0}, product = {0};
  for (Int p = 0; p < pixels; p++, a += channels, x += channels) {
    Vector factor = load(a, n);
    sum += factor;
    product += factor * load(x, n);
  }
  store(sums, n, load(sums, n) + sum);
  store(products, n, load(products, n) + product);
}

static void sums_task(const void *job, Int task, real *scratch) {
  const Sums *s = job;
  Int channels = s->channels, whole = channels / LANES * LANES;
  Int run = most(8, least(RUN, RUN * 4 * LANES / channels));  // of few pixels if they are wide, for the cache
  for (Int image = task * s->images_of_task; image < least((task + 1) * s->images_of_task, s->images); image++) {
    real *sums = s->sums + image * channels, *products = s->products + image * channels;
    memset(sums, 0, channels * sizeof(real));
    memset(products, 0, channels * sizeof(real));
    for (Int first = 0; first < s->pixels; first += run) {
      Int pixels = least(run, s->pixels - first), at = (image * s->pixels + first) * channels;
      const real *a = s->a + at, *x = s->x + at;
      for (Int c = 0; c < whole; c += LANES) add_run(a + c, x + c, pixels, channels, LANES, sums + c, products + c);
      if (whole == channels) continue;
      add_run(a + whole, x + whole, pixels, channels, channels - whole, sums + whole, products + whole);
    }
  }
}

// a, x [B, H, W, C] -> the sums of a and of a x, [B, C] each
static bool pixel_sums(const Call *call) {
  const XLA_FFI_Buffer *a = operand(call, 0);
  Sums s = {
      .images = a->dims[0],
      .pixels = a->dims[1] * a->dims[2],
      .channels = a->dims[3],
      .a = a->data,
      .x = operand(call, 1)->data,
      .sums = result(call, 0)->data,
      .products = result(call, 1)->data,
  };
  s.images_of_task = divided_up(TASK_NUMBERS, s.pixels * s.channels);
  return run(call, sums_task, &s, divided_up(s.images, s.images_of_task), 0);
}
