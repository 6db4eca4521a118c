// Products with chosen rows of a matrix in CSR form; sparse.py has the notation.

#pragma once

#include "runtime.h"

enum { OCTET = 8, FEW_PRODUCTS = 1 << 18 };  // S is 1 or a multiple of OCTET; fewer products are not worth a thread

typedef real Octet __attribute__((vector_size(OCTET * sizeof(real)), aligned(sizeof(real)), may_alias));

typedef struct {
  const int32_t *starts, *columns, *rows;
  const real *values, *x;
  real *result;
  Int B, D, S;
  bool transposed, shifted;  // shifted: `rows` has pairs of a row and what is added to its columns
} Sparse;

// One row times `count` numbers of type T, which lie `stride` of these apart for each column.
#define OF_ROW(T, count, stride, at_row, at_columns)                                                          \
  if (s.transposed) {                                                                                         \
    T own[count], *to = (T *)(s.result + (at_columns));                                                       \
    UNROLLED for (int i = 0; i < count; i++) own[i] = ((const T *)(s.x + (at_row)))[i];                       \
    for (Int e = first; e < end; e++) {                                                                       \
      T *column = to + s.columns[e] * (stride);                                                               \
      real value = s.values[e];                                                                               \
      UNROLLED for (int i = 0; i < count; i++) column[i] += value * own[i];                                   \
    }                                                                                                         \
  } else {                                                                                                    \
    T sum[count] = {0};                                                                                       \
    const T *from = (const T *)(s.x + (at_columns));                                                          \
    for (Int e = first; e < end; e++) {                                                                       \
      UNROLLED for (int i = 0; i < count; i++) sum[i] += s.values[e] * from[s.columns[e] * (stride) + i];     \
    }                                                                                                         \
    UNROLLED for (int i = 0; i < count; i++) ((T *)(s.result + (at_row)))[i] = sum[i];                        \
  }

static void sparse_task(const void *job, Int group, real *scratch) {
  const Sparse s = *(const Sparse *)job;
  if (s.transposed) memset(s.result + group * s.D * s.S, 0, s.D * s.S * sizeof(real));
  for (Int b = group * s.B; b < (group + 1) * s.B; b++) {
    const int32_t *row = s.rows + (b << s.shifted);
    const Int first = s.starts[*row], end = s.starts[*row + 1];
    const Int at_columns = (group * s.D + (s.shifted ? row[1] : 0)) * s.S;
    Int k = 0;
    for (; k + 8 * OCTET <= s.S; k += 8 * OCTET) {
      OF_ROW(Octet, 8, s.S / OCTET, b * s.S + k, at_columns + k)
    }
    for (; k + 2 * OCTET <= s.S; k += 2 * OCTET) {
      OF_ROW(Octet, 2, s.S / OCTET, b * s.S + k, at_columns + k)
    }
    if (s.S == 1) {
      OF_ROW(real, 1, 1, b, at_columns)
    } else if (k < s.S) {
      OF_ROW(Octet, 1, s.S / OCTET, b * s.S + k, at_columns + k)
    }
  }
}

// x [G, D, S], rows [G, B] or [G, B, 2], the matrix -> [G, B, S]; or, if the setting is 1, x [G, B, S] -> [G, D, S]
static bool sparse_rows(const Call *call) {
  const XLA_FFI_Buffer *x = operand(call, 0), *rows = operand(call, 1), *starts = operand(call, 2);
  Sparse s = {.starts = starts->data, .columns = operand(call, 3)->data, .rows = rows->data,
              .values = operand(call, 4)->data, .x = x->data, .result = result(call, 0)->data,
              .B = rows->dims[1], .S = x->dims[2], .transposed = settings(call)[0], .shifted = rows->rank == 3};
  s.D = (s.transposed ? result(call, 0) : x)->dims[1];
  Int groups = rows->dims[0], in_a_row = divided_up(operand(call, 3)->dims[0], starts->dims[0]);
  return run(groups * s.B * in_a_row * s.S < FEW_PRODUCTS ? NULL : call, sparse_task, &s, groups, 0);
}
