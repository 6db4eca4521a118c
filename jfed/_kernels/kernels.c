// The library of jfed's CPU kernels. Python registers each name in an EXPORT with XLA.

#include "contract.h"
#include "gram.h"
#include "map.h"
#include "pool.h"
#include "rows.h"
#include "sorted.h"
#include "winograd.h"

// Runs the jobs in the call's only attribute, one after another.
static bool jobs(const Call *call) {
  // In the order of `KINDS` in jfed/_cpu/jobs.py.
  static bool (*const kinds[])(Reader *) = {map, contract, winograd, winograd_weights, pool_gradient};
  const XLA_FFI_Array *numbers = call->attrs.attrs[0];
  Reader reader = {call, numbers->data};
  while (reader.at < (const Int *)numbers->data + numbers->size) {
    if (!kinds[next(&reader)](&reader)) return false;
  }
  return true;
}

EXPORT(jobs)
EXPORT(gram)
EXPORT(squared_distances)
EXPORT(products_and_squares)
EXPORT(combine)
EXPORT(squares_to_combined)
EXPORT(mean_in_middle)
EXPORT(mean_around_median)
