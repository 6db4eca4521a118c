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
  THIN_PARTS = 16,      // of the depth, at most, if all sums fit one task
  THIN_SMALL = 1 << 20  // multiplications that end before a helper wakes up
};

typedef struct {
  const real *a, *b;
  real *c;
  Axis lanes;
  Axes outputs, depth;
  bool sums_lanes;
  Int vectors;     // of sums, for each output
  Int parts;
  Vector *totals;  // [parts, THIN_ITEMS], if there are several parts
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

static void write_totals_of(const Thin *t, const Item *items, Int count, const Vector *totals) {
  for (Int i = 0, step = t->lanes.stride[C]; i < count; i++) {
    if (step == 0) *items[i].c = sum_of_lanes(totals[i]);
    if (step == 1) store(items[i].c, items[i].lanes, totals[i]);
    for (Int k = 0; step > 1 && k < items[i].lanes; k++) items[i].c[k * step] = totals[i][k];
  }
}

static void thin_task(const void *job, Int task, real *scratch) {
  const Thin *t = job;
  Item items[THIN_ITEMS];
  Int part = task % t->parts, first = task / t->parts * THIN_ITEMS;
  Int count = least(THIN_ITEMS, t->outputs.size * t->vectors - first), at[2][THIN_DEPTH];
  Int lanes = t->sums_lanes ? t->lanes.size : 1, at_once = least(THIN_DEPTH, divided_up(4 * THIN_LANES, lanes));
  Vector *totals = t->totals ? t->totals + part * THIN_ITEMS : (Vector *)scratch;
  memset(totals, 0, rounded_up(count, THIN_SUMS) * sizeof(Vector));
  find_items(t, first, count, items);
  for (Int deep = t->depth.size * part / t->parts, end = t->depth.size * (part + 1) / t->parts; deep < end;
       deep += at_once) {
    Int depth = least(at_once, end - deep);
    for (int array = A; array <= B; array++) find_offsets(t->depth, array, deep, depth, at[array]);
    for (Int lane = 0; lane < lanes; lane += THIN_LANES) {
      for (Int i = 0; i < count; i += THIN_SUMS) {
        if (t->sums_lanes) add_thin(true, items + i, at, depth, lane, least(lanes, lane + THIN_LANES), totals + i);
        if (!t->sums_lanes) add_thin(false, items + i, at, depth, 0, 0, totals + i);
      }
    }
  }
  if (!t->totals) write_totals_of(t, items, count, totals);
}

// Adds up the totals of all parts, in their order.
static void add_up_thin(const Thin *t, Int count) {
  Item items[THIN_ITEMS];
  find_items(t, 0, count, items);
  for (Int part = 1; part < t->parts; part++) {
    for (Int i = 0; i < count; i++) t->totals[i] += t->totals[part * THIN_ITEMS + i];
  }
  write_totals_of(t, items, count, t->totals);
}

static bool thin(Reader *r) {
  Thin t = {.parts = 1};
  t.a = next_array(r), t.b = next_array(r), t.c = next_array(r);
  t.lanes = *next_axes(r).axis, t.outputs = next_axes(r), t.depth = next_axes(r);
  t.sums_lanes = t.lanes.stride[C] == 0;
  t.vectors = t.sums_lanes ? 1 : divided_up(t.lanes.size, LANES);
  Int items = t.outputs.size * t.vectors, products = t.lanes.size * t.outputs.size * t.depth.size;
  if (items <= THIN_ITEMS) t.parts = least(least(THIN_PARTS, t.depth.size), divided_up(products, THIN_SMALL));
  if (t.parts > 1 && !(t.totals = (Vector *)allocate(t.parts * THIN_ITEMS * LANES))) return false;
  Int tasks = divided_up(items, THIN_ITEMS) * t.parts;
  bool done = run(products < THIN_SMALL ? NULL : r->call, thin_task, &t, tasks, THIN_ITEMS * LANES);
  if (done && t.totals) add_up_thin(&t, items);
  free(t.totals);
  return done;
}
