// The Gram matrix of the rows of a stack around a centre: half of the products, and no copy of the stack.
//
// Each entry adds its terms in the same order, so equal rows have equal entries, and a distance of exactly 0.

#pragma once

#include "panels.h"

enum { SQUARE = REGISTERS == 32 ? 5 : 3 };  // of a square of sums that stay in registers

// Adds the inner products of SQUARE rows of a panel from `top` with as many from `left` to `sums` [C, C].
OUT_OF_LINE void add_square(const real *panel, Int width, Int top, Int left, Int rows, real *sums) {
  const real *a = panel + top * PITCH, *b = panel + left * PITCH;
  Vector sum[SQUARE][SQUARE];
  UNROLLED for (int i = 0; i < SQUARE; i++) {
    UNROLLED for (int j = 0; j < SQUARE; j++) sum[i][j] = (Vector){0};
  }
  for (Int k = 0; k < width; k += LANES) {
    Vector across[SQUARE];
    UNROLLED for (int j = 0; j < SQUARE; j++) across[j] = VECTOR_AT(b + j * PITCH + k);
    UNROLLED for (int i = 0; i < SQUARE; i++) {
      Vector down = VECTOR_AT(a + i * PITCH + k);
      UNROLLED for (int j = 0; j < SQUARE; j++) sum[i][j] += down * across[j];
    }
  }
  UNROLLED for (int i = 0; i < SQUARE; i++) {
    UNROLLED for (int j = 0; j < SQUARE; j++) {
      if (top + i < rows && left + j < rows) sums[(top + i) * rows + left + j] += sum_of_lanes(sum[i][j]);
    }
  }
}

static void add_products(const Stack *s, Int first, Int end, real *sums, real *panel) {
  memset(panel + s->rows * PITCH, 0, (rounded_up(s->rows, SQUARE) - s->rows) * PITCH * sizeof(real));
  for (; first < end; first += PAGE) {
    Int width = least(PAGE, end - first);
    const real *x = s->x + first, *centre = s->given[0] + first;
    for (Int top = 0; top < s->rows; top += SQUARE) {
      for (Int k = 0; k < width; k += LANES) {
        Vector middle = load(centre + k, width - k);
        for (Int row = top; row < least(top + SQUARE, s->rows); row++) {
          VECTOR_AT(panel + row * PITCH + k) = load(x + row * s->columns + k, width - k) - middle;
        }
      }
      for (Int left = 0; left <= top; left += SQUARE) add_square(panel, width, top, left, s->rows, sums);
    }
  }
}

static bool gram_of_stack(const Call *call, const Stack *s) {
  Int rows = s->rows;
  if (!sum_over_columns(call, s, add_products, rows * rows, rounded_up(rows, SQUARE) * PITCH)) return false;
  for (Int i = 0; i < rows; i++) {
    for (Int j = 0; j < i; j++) s->result[j * rows + i] = s->result[i * rows + j];
  }
  return true;
}

// x [C, D], centre [D] -> (x - centre) (x - centre)^T, [C, C]
static bool gram(const Call *call) { return for_each_stack(call, gram_of_stack); }
