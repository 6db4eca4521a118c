// The library of jfed's CPU kernels. Python registers each name in an EXPORT with XLA.

#include <sys/mman.h>

#include "contract.h"
#include "gram.h"
#include "map.h"
#include "pool.h"
#include "random.h"
#include "rows.h"
#include "sorted.h"
#include "sparse.h"
#include "take.h"
#include "thin.h"
#include "winograd.h"

// XLA maps new memory for each run of a program, and the first write to each page is a fault. So large results ask for
// huge pages, which changes no content. The request covers the neighbours that share a huge page with a result, since
// XLA lays its arrays side by side and most are smaller than two such pages.
static void ask_for_huge_pages(const XLA_FFI_Buffer *array) {
#ifdef MADV_HUGEPAGE
  const uintptr_t page = 1 << 21, start = (uintptr_t)array->data;
  uintptr_t bytes = array->dtype == XLA_FFI_DataType_PRED ? 1 : sizeof(real);
  for (Int axis = 0; axis < array->rank; axis++) bytes *= array->dims[axis];
  if (bytes >= page / 4) madvise((void *)(start / page * page), rounded_up(start % page + bytes, page), MADV_HUGEPAGE);
#endif
}

// Leaves the results as they are, for a loop that fills them.
static bool reserve(const Call *call) {
  for (int i = 0; i < call->rets.size; i++) ask_for_huge_pages(result(call, i));
  return true;
}

// Runs the jobs in the call's only attribute, one after another.
static bool jobs(const Call *call) {
  // In the order of `KINDS` in jfed/_cpu/_rewriting/jobs.py.
  static bool (*const kinds[])(Reader *) = {map, contract, winograd, winograd_weights, pool_gradient, take, thin};
  const XLA_FFI_Array *numbers = call->attrs.attrs[0];
  reserve(call);
  Reader reader = {call, numbers->data};
  while (reader.at < (const Int *)numbers->data + numbers->size) {
    if (!kinds[next(&reader)](&reader)) return false;
  }
  return true;
}

EXPORT(jobs)
EXPORT(reserve)
EXPORT(random_bits)
EXPORT(gram)
EXPORT(squared_distances)
EXPORT(products_and_squares)
EXPORT(combine)
EXPORT(squares_to_combined)
EXPORT(mean_in_middle)
EXPORT(mean_around_median)
EXPORT(sparse_rows)
