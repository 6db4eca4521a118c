// A thin contraction, which uses each entry too few times to pay for the tiles of contract.h and their copies:
//
//     c[output, lane] = sum over depth of a[output, depth] b[output, depth, lane]
//     c[output] = sum over depth and lanes of a[output, depth, lane] b[output, depth, lane]
//
// Vectors are read where they lie, along one axis. The first form computes a convolution with one output channel, and
// the second its kernel's gradient.

#pragma once

#include "job.h"

enum {
  THIN_SUMS = 4,        // that stay in registers
  THIN_ITEMS = 256,     // vectors of sums in a task
  THIN_DEPTH = 32,      // that they add up at once; a processor prefetches so many streams
  THIN_LANES = 1024,    // likewise, in the second form
  THIN_SMALL = 1 << 20  // multiplications that end before a helper wakes up
};

typedef struct {
  const real *a, *b;
  real *c;
  Axis lanes;
  Axes outputs, depth;
  bool sums_lanes;
  Int vectors;  // of sums, for each output
} Thin;

// A vector of sums, and its first entry in each array.
typedef struct {
  const real *a, *b;
  real *c;
  Int lanes;
} Item;

// Finds `count` items; the last stands there again until a group of THIN_SUMS is full.
static void find_items(const Thin *t, Int first, Int count, Item *items) {
  Int at[3][THIN_ITEMS], vector = first % t->vectors, outputs = divided_up(vector + count, t->vectors);
  for (int array = A; array <= C; array++) find_offsets(t->outputs, array, first / t->vectors, outputs, at[array]);
  for (Int i = 0, output = 0; i < count; i++) {
    Int lane = vector * LANES;
    items[i] = (Item){t->a + at[A][output], t->b + at[B][output] + lane,
                      t->c + at[C][output] + lane * t->lanes.stride[C], least(LANES, t->lanes.size - lane)};
    if (++vector == t->vectors) vector = 0, output++;
  }
  for (Int i = count; i % THIN_SUMS; i++) items[i] = items[count - 1];
}

// Adds the terms at `depth` offsets to the totals of a group of items; in the second form, those of some lanes.
INLINE void add_thin(bool sums_lanes, const Item *group, Int at[2][THIN_DEPTH], Int depth, Int first, Int end,
                     Vector *totals) {
  Vector sum[THIN_SUMS] = {0};
  for (Int k = 0; k < depth; k++) {
    for (Int lane = first; sums_lanes && lane < end; lane += LANES) {
      UNROLLED for (int i = 0; i < THIN_SUMS; i++) {
        sum[i] += load(group[i].a + at[A][k] + lane, end - lane) * load(group[i].b + at[B][k] + lane, end - lane);
      }
    }
    UNROLLED for (int i = 0; i < THIN_SUMS; i++) {
      if (!sums_lanes) sum[i] += all(group[i].a[at[A][k]]) * load(group[i].b + at[B][k], group[i].lanes);
    }
  }
  UNROLLED for (int i = 0; i < THIN_SUMS; i++) totals[i] += sum[i];
}

static void thin_task(const void *job, Int task, real *scratch) {
  const Thin *t = job;
  Item items[THIN_ITEMS];
  Vector *totals = memset(scratch, 0, THIN_ITEMS * sizeof(Vector));
  Int count = least(THIN_ITEMS, t->outputs.size * t->vectors - task * THIN_ITEMS), at[2][THIN_DEPTH];
  Int lanes = t->sums_lanes ? t->lanes.size : 1, at_once = least(THIN_DEPTH, divided_up(4 * THIN_LANES, lanes));
  find_items(t, task * THIN_ITEMS, count, items);
  for (Int deep = 0; deep < t->depth.size; deep += at_once) {
    Int depth = least(at_once, t->depth.size - deep);
    for (int array = A; array <= B; array++) find_offsets(t->depth, array, deep, depth, at[array]);
    for (Int lane = 0; lane < lanes; lane += THIN_LANES) {
      for (Int i = 0; i < count; i += THIN_SUMS) {
        if (t->sums_lanes) add_thin(true, items + i, at, depth, lane, least(lanes, lane + THIN_LANES), totals + i);
        if (!t->sums_lanes) add_thin(false, items + i, at, depth, 0, 0, totals + i);
      }
    }
  }
  for (Int i = 0, step = t->lanes.stride[C]; i < count; i++) {
    if (step == 0) *items[i].c = sum_of_lanes(totals[i]);
    if (step == 1) store(items[i].c, items[i].lanes, totals[i]);
    for (Int k = 0; step > 1 && k < items[i].lanes; k++) items[i].c[k * step] = totals[i][k];
  }
}

static bool thin(Reader *r) {
  Thin t;
  t.a = next_array(r), t.b = next_array(r), t.c = next_array(r);
  t.lanes = *next_axes(r).axis, t.outputs = next_axes(r), t.depth = next_axes(r);
  t.sums_lanes = t.lanes.stride[C] == 0;
  t.vectors = t.sums_lanes ? 1 : divided_up(t.lanes.size, LANES);
  bool is_small = t.lanes.size * t.outputs.size * t.depth.size < THIN_SMALL;
  Int tasks = divided_up(t.outputs.size * t.vectors, THIN_ITEMS);
  return run(is_small ? NULL : r->call, thin_task, &t, tasks, THIN_ITEMS * LANES);
}
