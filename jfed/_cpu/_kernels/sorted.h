// Means of consecutive values of each sorted column. A sorting network applies the same minima and maxima to all
// columns, so it sorts whole vectors of them; this one is Batcher's merge exchange, which takes any number of rows.
//
// Notation: m rows are chosen, and `count` of their values are averaged.

#pragma once

#include "functions.h"
#include "panels.h"

enum { ABREAST = 4, STRIP = ABREAST * LANES };  // vectors and columns that are sorted together, in the nearest cache

INLINE void put_in_order(real *low, real *high) {
  UNROLLED for (int k = 0; k < STRIP; k += LANES) {
    Vector a = VECTOR_AT(low + k), b = VECTOR_AT(high + k);
    Bits is_ordered = a < b;
    VECTOR_AT(low + k) = choose(is_ordered, a, b);
    VECTOR_AT(high + k) = choose(is_ordered, b, a);
  }
}

// Sorts the columns of a strip [m, STRIP].
OUT_OF_LINE void sort_strip(real *strip, Int m) {
  Int half = 1;
  while (2 * half < m) half *= 2;
  for (Int run = half; run; run /= 2) {
    for (Int next = half, gap = run, start = 0; gap; gap = next - run, next /= 2, start = run) {
      // The rows whose bit `run` is that of `start`; adding `run` to those at the end of a run skips the others.
      for (Int row = start; row + gap < m; row++, row += (row & run) ^ start) {
        put_in_order(strip + row * STRIP, strip + (row + gap) * STRIP);
      }
    }
  }
}

// The sum of the `count` values in the middle, for one vector of a sorted strip.
INLINE Vector sum_in_middle(const real *sorted, Int m, Int count) {
  Vector sum = {0};
  for (Int row = (m - count) / 2; row < (m + count) / 2; row++) sum += VECTOR_AT(sorted + row * STRIP);
  return sum;
}

// The sum of the `count` values nearest to the median. A value gives way to the one `count` later if that is nearer.
INLINE Vector sum_around_median(const real *sorted, Int m, Int count) {
  Vector median = VECTOR_AT(sorted + (m - 1) / 2 * STRIP) / 2 + VECTOR_AT(sorted + m / 2 * STRIP) / 2, sum = {0};
  for (Int first = 0; first < count; first++) {
    Vector held = VECTOR_AT(sorted + first * STRIP);
    for (Int row = first + count; row < m; row += count) {
      Vector later = VECTOR_AT(sorted + row * STRIP);
      held = choose(median - held > later - median, later, held);
    }
    sum += held;
  }
  return sum;
}

// Copies the chosen rows of a panel to strips, `pitch` numbers apart. A NaN becomes infinite, so that it comes last.
INLINE void copy_to_strips(const Stack *s, Int first, Int width, Int pitch, real *strips) {
  Vector last = (Vector){0} + (real)INFINITY;
  for (Int row = 0; row < s->rows; row++) {
    if (s->given[0][row] == 0) continue;
    const real *x = s->x + row * s->columns + first;
    for (Int k = 0; k < rounded_up(width, STRIP); k += LANES) {
      Vector v = k < width ? load(x + k, width - k) : last;
      VECTOR_AT(strips + k / STRIP * pitch + k % STRIP) = choose(v < last, v, last);
    }
    strips += STRIP;
  }
}

INLINE void average_panel(const Stack *s, Int panel, real *strips, bool around_median) {
  Int first = panel * PAGE, width = least(PAGE, s->columns - first), m = 0;
  for (Int row = 0; row < s->rows; row++) m += s->given[0][row] != 0;
  Int count = least(s->given[1][0], m), pitch = m * STRIP + LANES;
  if (count < 1) {
    memset(s->result + first, 0, width * sizeof(real));
    return;
  }
  copy_to_strips(s, first, width, pitch, strips);
  for (Int k = 0; k < width; k += LANES) {
    real *sorted = strips + k / STRIP * pitch + k % STRIP;
    if (k % STRIP == 0) sort_strip(sorted, m);
    Vector sum = around_median ? sum_around_median(sorted, m, count) : sum_in_middle(sorted, m, count);
    store(s->result + first + k, width - k, sum / (real)count);
  }
}

static void middle_task(const void *job, Int panel, real *scratch) { average_panel(job, panel, scratch, false); }
static void around_task(const void *job, Int panel, real *scratch) { average_panel(job, panel, scratch, true); }

static bool for_each_panel(const Call *call, const Stack *s, Task *task) {
  Int strips = divided_up(least(s->columns, PAGE), STRIP);
  return run(call, task, s, divided_up(s->columns, PAGE), strips * (s->rows * STRIP + LANES));
}

static bool middle_of_stack(const Call *call, const Stack *s) { return for_each_panel(call, s, middle_task); }
static bool around_of_stack(const Call *call, const Stack *s) { return for_each_panel(call, s, around_task); }

// Both: x [C, D], chosen [C] of 0 and 1, count [] -> the means, [D]
static bool mean_in_middle(const Call *call) { return for_each_stack(call, middle_of_stack); }
static bool mean_around_median(const Call *call) { return for_each_stack(call, around_of_stack); }
