// What the kernels for stacks of messages share: stacks in a batch, and panels of columns that fit a core's cache.
//
// Notation: a stack x has C rows and D columns. All operands and results may have the same leading axes, of a batch.

#pragma once

#include "runtime.h"

enum {
  PAGE = 4096 / sizeof(real),  // columns; a page of each row, which the processor prefetches as a whole
  PITCH = PAGE + LANES,        // from row to row in a copy; at a power of two all rows would compete for a cache set
  MOST_PARTS = 32,                   // of the columns, at most, whose sums are taken apart and added in order
};

typedef struct {
  Int rows, columns;
  const real *x;         // [C, D]
  const real *given[2];  // the other operands
  real *result;
} Stack;

static Int numbers_in(const XLA_FFI_Buffer *buffer) {
  Int numbers = 1;
  for (Int axis = 0; axis < buffer->rank; axis++) numbers *= buffer->dims[axis];
  return numbers;
}

// Runs a kernel on each stack of the batch; false without memory.
static bool for_each_stack(const Call *call, bool kernel(const Call *, const Stack *)) {
  const XLA_FFI_Buffer *x = operand(call, 0);
  Stack s = {.rows = x->dims[x->rank - 2], .columns = x->dims[x->rank - 1]};
  Int stacks = numbers_in(x) / (s.rows * s.columns);
  for (Int i = 0; i < stacks; i++) {
    s.x = (const real *)x->data + i * s.rows * s.columns;
    for (int k = 1; k < call->args.size - 1; k++) {
      s.given[k - 1] = (const real *)operand(call, k)->data + i * (numbers_in(operand(call, k)) / stacks);
    }
    s.result = (real *)result(call, 0)->data + i * (numbers_in(result(call, 0)) / stacks);
    if (!kernel(call, &s)) return false;
  }
  return true;
}

// Sums over all columns.

// Adds the terms of the columns from `first` to before `end` to `sums`.
typedef void AddColumns(const Stack *s, Int first, Int end, real *sums, real *scratch);

typedef struct {
  const Stack *stack;
  AddColumns *add;
  Int width, numbers;  // the columns of a part, and its sums
  real *sums;          // [parts, numbers]
} Parts;

static void part_task(const void *job, Int part, real *scratch) {
  const Parts *p = job;
  Int first = part * p->width;
  p->add(p->stack, first, least(first + p->width, p->stack->columns), p->sums + part * p->numbers, scratch);
}

// Sets the result to `numbers` sums over all columns. The parts take at most an eighth of the memory of the stack,
// unless there is only one.
static bool sum_over_columns(const Call *call, const Stack *s, AddColumns *add, Int numbers, Int scratch) {
  Int allowed = most(1, least(MOST_PARTS, s->rows * s->columns / (8 * numbers)));
  Parts p = {.stack = s, .add = add, .width = rounded_up(divided_up(s->columns, allowed), PAGE), .numbers = numbers};
  Int parts = divided_up(s->columns, p.width);
  p.sums = calloc(parts * numbers, sizeof(real));
  bool has_memory = p.sums && run(call, part_task, &p, parts, scratch);
  for (Int i = 0; has_memory && i < numbers; i++) {
    double sum = 0;
    for (Int part = 0; part < parts; part++) sum += p.sums[part * numbers + i];
    s->result[i] = sum;
  }
  free(p.sums);
  return has_memory;
}
