// The gradient of a max pool: each output's gradient is added at the first largest input of its window.
//
// The arrays are x, dy and dx, whose channels are contiguous. Windows of different entries of the batch do not overlap.

#pragma once

#include "functions.h"
#include "job.h"

enum {
  POOL_NUMBERS = 1 << 16,    // a task takes as many entries of the batch as read so many numbers
  FEW_POOL_TAPS = 9,         // are compared one by one
  MOST_POOL_TAPS = 1 << 24,  // that a float can count
};

typedef struct {
  const real *x, *dy;
  real *dx;
  Int channels, batch_of_task;
  Int run;  // of adjacent taps of a single channel, if they are worth vectors; else 0
  Axes batch, windows, taps;
  Int *tap_at[3];  // the offsets of all taps, in x and in dx
} Pool;

// Routes the gradients of n channels of one window, at most LANES. It compares as XLA's select-and-scatter does.
INLINE void route(const Pool *p, Int n, const real *x, const real *dy, real *dx) {
  Vector best = load(x, n), gradient = load(dy, n);
  Bits place = {0}, tap = {0};
  for (Int k = 1; k < p->taps.size; k++) {
    Vector entry = load(x + p->tap_at[A][k], n);
    Bits stays = best >= entry;
    tap += 1;
    best = choose(stays, best, entry);
    place = (stays & place) | (~stays & tap);
  }
  for (Int k = 0; k < p->taps.size; k++, place -= 1) {
    real *to = dx + p->tap_at[C][k];
    store(to, n, load(to, n) + only(place == 0, gradient));
  }
}

// The same for a single channel.
INLINE void route_one(const Pool *p, const real *x, const real *dy, real *dx) {
  const Int *at = p->tap_at[A];
  real best = *x;
  Int place = 0;
  for (Int k = 1, taps = p->taps.size; k < taps; k++) {
    real entry = x[at[k]];
    place += (k - place) & ((Int)(best >= entry) - 1);  // without a branch, which no processor could predict
    best = best > entry ? best : entry;
  }
  dx[p->tap_at[C][place]] += *dy;
}

// The same by vectors along the runs of adjacent taps. Comparisons with NaN depend on their order, so it leaves those.
INLINE void route_by_runs(const Pool *p, const real *x, const real *dy, real *dx) {
  Vector best = all(-INFINITY), place = {0}, lanes = __builtin_convertvector(lane_numbers(), Vector);
  for (Int first = 0; first < p->taps.size; first += p->run) {
    for (Int k = 0; k < p->run; k += LANES) {
      Vector entry = load_or(-INFINITY, x + p->tap_at[A][first] + k, p->run - k);
      place = choose(entry > best, lanes + (real)(first + k), place);
      best = larger(best, entry);
    }
  }
  real largest = largest_of_lanes(best);
  if (largest != largest) return route_one(p, x, dy, dx);
  dx[p->tap_at[C][(Int)-largest_of_lanes(choose(best == largest, -place, all(-INFINITY)))]] += *dy;
}

static void pool_task(const void *job, Int task, real *scratch) {
  enum { AT_ONCE = 64 };
  const Pool *p = job;
  Int at[3][AT_ONCE];
  for (Int entry = task * p->batch_of_task; entry < least(p->batch.size, (task + 1) * p->batch_of_task); entry++) {
    const real *x = p->x + offset_of(p->batch, A, entry), *dy = p->dy + offset_of(p->batch, B, entry);
    real *dx = p->dx + offset_of(p->batch, C, entry);
    for (Int first = 0; first < p->windows.size; first += AT_ONCE) {
      Int count = least(AT_ONCE, p->windows.size - first);
      for (int array = A; array <= C; array++) find_offsets(p->windows, array, first, count, at[array]);
      for (Int i = 0; i < count; i++) {
        if (p->run) route_by_runs(p, x + at[A][i], dy + at[B][i], dx + at[C][i]);
        for (Int k = 0, n; !p->run && k < p->channels; k += n) {
          n = p->channels - k < LANES / 2 ? 1 : LANES;
          if (n == 1) route_one(p, x + at[A][i] + k, dy + at[B][i] + k, dx + at[C][i] + k);
          if (n > 1) route(p, p->channels - k, x + at[A][i] + k, dy + at[B][i] + k, dx + at[C][i] + k);
        }
      }
    }
  }
}

static bool pool_gradient(Reader *r) {
  Pool p;
  p.x = next_array(r), p.dy = next_array(r), p.dx = next_array(r);
  p.channels = next(r);
  p.batch = next_axes(r), p.windows = next_axes(r), p.taps = next_axes(r);
  p.batch_of_task = divided_up(POOL_NUMBERS, p.windows.size * p.taps.size * p.channels);
  Axis along = p.taps.axis[p.taps.rank - 1];
  bool has_runs = p.channels == 1 && along.stride[A] == 1 && along.size > 2;
  p.run = has_runs && p.taps.size > FEW_POOL_TAPS && p.taps.size < MOST_POOL_TAPS ? along.size : 0;
  if (!(p.tap_at[A] = malloc(2 * p.taps.size * sizeof(Int)))) return false;
  p.tap_at[C] = p.tap_at[A] + p.taps.size;
  find_offsets(p.taps, A, 0, p.taps.size, p.tap_at[A]);
  find_offsets(p.taps, C, 0, p.taps.size, p.tap_at[C]);
  bool done = run(r->call, pool_task, &p, divided_up(p.batch.size, p.batch_of_task), 0);
  free(p.tap_at[A]);
  return done;
}
