// A gather along one axis, and its gradient, which adds rows at their places. XLA moves such numbers one by one.
//
// The array A has a row for each position along the axis, and C one for each of the places. Those outside A are moved
// to its nearest end, or else left out.

#pragma once

#include "job.h"

enum { TAKE_NUMBERS = 1 << 17 };  // of a task

typedef struct {
  real *source, *taken;
  const int32_t *places;
  bool adds, clips;
  Int last, batch_of_task;
  Axis along, row;  // `along` has the number of places
  Axes batch;
} Take;

INLINE void move_rows(bool adds, Int length, const Take *t, real *source, real *taken) {
  for (Int i = 0; i < t->along.size; i++, taken += t->along.stride[C]) {
    if (!t->clips && (t->places[i] < 0 || t->places[i] > t->last)) continue;
    real *row = source + most(0, least(t->places[i], t->last)) * t->along.stride[A];
    Int k = 0;
    for (; t->row.stride[A] == 1 && t->row.stride[C] == 1 && k + LANES <= length; k += LANES) {
      if (adds) VECTOR_AT(row + k) += VECTOR_AT(taken + k);
      if (!adds) VECTOR_AT(taken + k) = VECTOR_AT(row + k);
    }
    for (; k < length; k++) {
      if (adds) row[k * t->row.stride[A]] += taken[k * t->row.stride[C]];
      if (!adds) taken[k * t->row.stride[C]] = row[k * t->row.stride[A]];
    }
  }
}

static void take_task(const void *job, Int task, real *scratch) {
  const Take t = *(const Take *)job;
  for (Int entry = task * t.batch_of_task; entry < least(t.batch.size, (task + 1) * t.batch_of_task); entry++) {
    real *source = t.source + offset_of(t.batch, A, entry), *taken = t.taken + offset_of(t.batch, C, entry);
    if (t.row.size > 1) {
      move_rows(t.adds, t.row.size, &t, source, taken);
    } else {
      t.adds ? move_rows(true, 1, &t, source, taken) : move_rows(false, 1, &t, source, taken);
    }
  }
}

static bool take(Reader *r) {
  Take t;
  t.source = next_array(r), t.taken = next_array(r), t.places = next_array(r);
  t.adds = next(r), t.clips = next(r), t.last = next(r);
  t.along = *next_axes(r).axis, t.row = *next_axes(r).axis, t.batch = next_axes(r);
  t.batch_of_task = divided_up(TAKE_NUMBERS, t.along.size * t.row.size);
  return run(r->call, take_task, &t, divided_up(t.batch.size, t.batch_of_task), 0);
}
