// The product of two matrices that fit a core's cache, a few rows and vectors at a time in registers.

#pragma once

#include "runtime.h"

// A matrix whose entry (i, j) is at `i * row + j * column`.
typedef struct {
  const real *at;
  Int row, column;
} Matrix;

// Sets or adds to `rows` x `vectors` vectors of c; both numbers are constants, so that the sums stay in registers.
INLINE void product_block(int rows, int vectors, Int depth, Matrix a, const real *b, real *c, Int width, bool add) {
  Vector sum[8][4];
  UNROLLED for (int i = 0; i < rows; i++) {
    UNROLLED for (int j = 0; j < vectors; j++) sum[i][j] = add ? VECTOR_AT(c + i * width + j * LANES) : (Vector){0};
  }
  for (Int k = 0; k < depth; k++, a.at += a.column, b += width) {
    Vector row[4];
    UNROLLED for (int j = 0; j < vectors; j++) row[j] = VECTOR_AT(b + j * LANES);
    UNROLLED for (int i = 0; i < rows; i++) {
      Vector factor = all(a.at[i * a.row]);
      UNROLLED for (int j = 0; j < vectors; j++) ADD_PRODUCT(sum[i][j], factor, row[j]);
    }
  }
  UNROLLED for (int i = 0; i < rows; i++) {
    UNROLLED for (int j = 0; j < vectors; j++) VECTOR_AT(c + i * width + j * LANES) = sum[i][j];
  }
}

// The same for all rows: `at_once` at a time, and the last ones in pairs or alone.
INLINE void product_columns(int at_once, int vectors, Int rows, Int depth, Matrix a, const real *b, real *c, Int width,
                            bool add) {
  for (; rows >= at_once; rows -= at_once, a.at += at_once * a.row, c += at_once * width) {
    product_block(at_once, vectors, depth, a, b, c, width, add);
  }
  for (; rows >= 2; rows -= 2, a.at += 2 * a.row, c += 2 * width) product_block(2, vectors, depth, a, b, c, width, add);
  if (rows) product_block(1, vectors, depth, a, b, c, width, add);
}

// Computes c = a b, or c += a b, for a [rows, depth], b [depth, width] and c [rows, width]; LANES divides `width`.
OUT_OF_LINE void product(Int rows, Int depth, Int width, Matrix a, const real *b, real *c, bool add) {
  enum { PAIR_ROWS = REGISTERS == 32 ? 8 : 6 };
  Int j = 0;
  for (; REGISTERS == 32 && j + 4 * LANES <= width; j += 4 * LANES) {
    product_columns(6, 4, rows, depth, a, b + j, c + j, width, add);
  }
  for (; j + 2 * LANES <= width; j += 2 * LANES)
    product_columns(PAIR_ROWS, 2, rows, depth, a, b + j, c + j, width, add);
  if (j < width) product_columns(8, 1, rows, depth, a, b + j, c + j, width, add);
}
