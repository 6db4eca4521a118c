// Single passes over a stack, as fast as memory delivers it: each row against one vector, and weighted sums of rows.

#pragma once

#include "panels.h"

enum {
  STREAMS = 8,         // rows that are read side by side; with one, a core waits for memory most of the time
  STRETCH = 4 * PAGE,  // columns whose part of the vector stays in the cache for all rows
};

// Adds to the sum of each row the squares of its differences from `v`. Or else its products with `v`, and to the sum
// `apart` places later its own squares.
INLINE void add_terms(int rows, bool squares, const real *x, Int columns, const real *v, Int width, real *sums,
                      Int apart) {
  Vector sum[STREAMS], norm[STREAMS];
  UNROLLED for (int i = 0; i < rows; i++) sum[i] = norm[i] = (Vector){0};
  for (Int k = 0; k < width; k += LANES) {
    Vector other = load(v + k, width - k);
    UNROLLED for (int i = 0; i < rows; i++) {
      Vector own = load(x + i * columns + k, width - k);
      sum[i] += squares ? (own - other) * (own - other) : own * other;
      if (!squares) norm[i] += own * own;
    }
  }
  UNROLLED for (int i = 0; i < rows; i++) {
    sums[i] += sum_of_lanes(sum[i]);
    if (!squares) sums[apart + i] += sum_of_lanes(norm[i]);
  }
}

INLINE void add_to_each_row(bool squares, const Stack *s, Int first, Int end, real *sums) {
  for (; first < end; first += STRETCH) {
    Int width = least(STRETCH, end - first), row = 0, columns = s->columns;
    const real *x = s->x + first, *v = s->given[0] + first;
    for (; row + STREAMS <= s->rows; row += STREAMS) {
      add_terms(STREAMS, squares, x + row * columns, columns, v, width, sums + row, s->rows);
    }
    for (; row < s->rows; row++) add_terms(1, squares, x + row * columns, columns, v, width, sums + row, s->rows);
  }
}

static void add_squares(const Stack *s, Int first, Int end, real *sums, real *scratch) {
  add_to_each_row(true, s, first, end, sums);
}

static void add_inner(const Stack *s, Int first, Int end, real *sums, real *scratch) {
  add_to_each_row(false, s, first, end, sums);
}

static bool squares_of(const Call *call, const Stack *s) { return sum_over_columns(call, s, add_squares, s->rows, 0); }
static bool inner_of(const Call *call, const Stack *s) { return sum_over_columns(call, s, add_inner, 2 * s->rows, 0); }

// x [C, D], v [D] -> |x_i - v|^2, [C]
static bool squared_distances(const Call *call) { return for_each_stack(call, squares_of); }

// x [C, D], v [D] -> <x_i, v> and |x_i|^2, [2, C]
static bool products_and_squares(const Call *call) { return for_each_stack(call, inner_of); }

INLINE void add_rows(int rows, const real *const *x, const real *factors, Int width, real *sum) {
  for (Int k = 0; k < width; k += LANES) {
    Vector total = load(sum + k, width - k);
    UNROLLED for (int i = 0; i < rows; i++) total += factors[i] * load(x[i] + k, width - k);
    store(sum + k, width - k, total);
  }
}

// Sets `sum` to the weighted sum of the rows, in `width` columns from `first`.
static void combine_columns(const Stack *s, Int first, Int width, real *sum) {
  const real *x[STREAMS];
  real factors[STREAMS];
  Int waiting = 0;
  memset(sum, 0, width * sizeof(real));
  for (Int row = 0; row < s->rows; row++) {
    if (s->given[0][row] == 0) continue;
    x[waiting] = s->x + row * s->columns + first;
    factors[waiting++] = s->given[0][row];
    if (waiting < STREAMS) continue;
    add_rows(STREAMS, x, factors, width, sum);
    waiting = 0;
  }
  for (Int i = 0; i < waiting; i++) add_rows(1, x + i, factors + i, width, sum);
}

static void combine_task(const void *job, Int task, real *scratch) {
  const Stack *s = job;
  Int first = task * STRETCH;
  combine_columns(s, first, least(STRETCH, s->columns - first), s->result + first);
}

static bool combine_stack(const Call *call, const Stack *s) {
  return run(call, combine_task, s, divided_up(s->columns, STRETCH), 0);
}

// x [C, D], factors [C] -> their product, [D]; rows with a factor of 0 are not read
static bool combine(const Call *call) { return for_each_stack(call, combine_stack); }

// Both steps for one page of columns at a time, which the second finds in the cache.
static void add_squares_to_sum(const Stack *s, Int first, Int end, real *sums, real *scratch) {
  for (; first < end; first += PAGE) {
    Int width = least(PAGE, end - first);
    Stack page = {.rows = s->rows, .columns = s->columns, .x = s->x + first, .given = {scratch}};
    combine_columns(s, first, width, scratch);
    add_squares(&page, 0, width, sums, NULL);
  }
}

static bool squares_to_sum_of(const Call *call, const Stack *s) {
  return sum_over_columns(call, s, add_squares_to_sum, s->rows, PAGE);
}

// x [C, D], factors [C] -> |x_i - factors x|^2, [C]
static bool squares_to_combined(const Call *call) { return for_each_stack(call, squares_to_sum_of); }
