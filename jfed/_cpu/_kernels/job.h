// Jobs: the work of one call, as a list of integers that `jfed/_cpu/_rewriting/jobs.py` writes.
//
// A job reads and writes parts of the call's operands and results. All geometry is in its offsets and strides, which
// count numbers, so a kernel knows nothing of layouts, padding, dilation or groups.

#pragma once

#include "runtime.h"

typedef struct {
  const Call *call;
  const Int *at;
} Reader;

INLINE Int next(Reader *r) { return *r->at++; }

// Returns the next `count` integers.
INLINE const Int *several(Reader *r, Int count) {
  r->at += count;
  return r->at - count;
}

// Reads the number of an operand, or of a result after those, and an offset in bytes.
static void *next_array(Reader *r) {
  Int number = next(r), operands = r->call->args.size;
  const XLA_FFI_Buffer *buffer = number < operands ? r->call->args.args[number] : r->call->rets.rets[number - operands];
  return (char *)buffer->data + next(r);
}

// Axes that a kernel takes as one, the last of them fastest. Each has a stride in three arrays.

enum { A, B, C };

typedef struct {
  Int size, stride[3];
} Axis;

typedef struct {
  Int rank, size;
  const Axis *axis;
} Axes;

static Axes next_axes(Reader *r) {
  Axes axes = {.rank = next(r), .size = 1};
  axes.axis = (const Axis *)several(r, 4 * axes.rank);
  for (Int i = 0; i < axes.rank; i++) axes.size *= axes.axis[i].size;
  return axes;
}

// The offset of a position along the axes, in one of the three arrays.
OUT_OF_LINE Int offset_of(Axes axes, int array, Int position) {
  Int offset = 0;
  for (Int i = axes.rank - 1; i > 0; i--) {
    offset += position % axes.axis[i].size * axes.axis[i].stride[array];
    position /= axes.axis[i].size;
  }
  return offset + position * axes.axis[0].stride[array];
}

// Copies four runs of four entries, which start at `from[across[j]]`, to the columns of a square.
INLINE void transpose_square(const real *from, const Int *across, real *to, Int pitch) {
  typedef real Four __attribute__((vector_size(4 * sizeof(real)), aligned(sizeof(real)), may_alias));
#ifdef __clang__
#define MIXED(x, y, ...) __builtin_shufflevector(x, y, __VA_ARGS__)
#else
  typedef FOR_TYPE(WORD_, REAL) Places __attribute__((vector_size(sizeof(Four))));
#define MIXED(x, y, ...) __builtin_shuffle(x, y, (Places){__VA_ARGS__})
#endif
  Four run[4], pairs[4];
  UNROLLED for (int j = 0; j < 4; j++) run[j] = *(const Four *)(from + across[j]);
  UNROLLED for (int j = 0; j < 2; j++) {
    pairs[2 * j] = MIXED(run[j], run[j + 2], 0, 4, 1, 5), pairs[2 * j + 1] = MIXED(run[j], run[j + 2], 2, 6, 3, 7);
  }
  UNROLLED for (int j = 0; j < 2; j++) {
    *(Four *)(to + 2 * j * pitch) = MIXED(pairs[j], pairs[j + 2], 0, 4, 1, 5);
    *(Four *)(to + (2 * j + 1) * pitch) = MIXED(pairs[j], pairs[j + 2], 2, 6, 3, 7);
  }
}

// The offsets of `count` positions from `first` on.
OUT_OF_LINE void find_offsets(Axes axes, int array, Int first, Int count, Int *offsets) {
  Int size = axes.axis[axes.rank - 1].size, stride = axes.axis[axes.rank - 1].stride[array];
  for (Int done = 0, run = size - first % size; done < count; run = size) {
    Int offset = offset_of(axes, array, first + done);
    for (Int end = least(count, done + run); done < end; done++, offset += stride) offsets[done] = offset;
  }
}
