// What all kernels share: vectors of the processor's width, the entry from XLA, and tasks on XLA's threads.
//
// The compiler's command line defines REAL, which is float or double.

#pragma once

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#include "xla/ffi/api/c_api.h"

#define INLINE static inline __attribute__((always_inline))
#define OUT_OF_LINE static __attribute__((noinline))
#define UNROLLED _Pragma("GCC unroll 8")

typedef REAL real;
typedef int64_t Int;

INLINE Int least(Int a, Int b) { return a < b ? a : b; }
INLINE Int most(Int a, Int b) { return a > b ? a : b; }
INLINE Int divided_up(Int a, Int b) { return (a + b - 1) / b; }
INLINE Int rounded_up(Int a, Int b) { return divided_up(a, b) * b; }

// Vectors.

#if defined(__AVX512F__)
enum { VECTOR_BYTES = 64, REGISTERS = 32 };
#elif defined(__AVX__)
enum { VECTOR_BYTES = 32, REGISTERS = 16 };
#elif defined(__aarch64__)
enum { VECTOR_BYTES = 16, REGISTERS = 32 };
#else
enum { VECTOR_BYTES = 16, REGISTERS = 16 };
#endif
enum { LANES = VECTOR_BYTES / sizeof(real), LINE = 64 / sizeof(real) };  // numbers in a vector, and in a cache line

// Starts to fetch the line that is `bytes` after a pointer, which may be any address.
#define FETCH(pointer, bytes) __builtin_prefetch((const void *)((uintptr_t)(pointer) + (bytes)), 0, 2)

typedef real Vector __attribute__((vector_size(VECTOR_BYTES), aligned(sizeof(real)), may_alias));
#define VECTOR_AT(pointer) (*(Vector *)(pointer))

// A name that depends on the type of `real`, such as SUFFIX_float.
#define JOINED(a, b) a##b
#define FOR_TYPE(prefix, type) JOINED(prefix, type)
#define WORD_float int32_t
#define WORD_double int64_t

// The text of an instruction with a result and two operands.
#if defined(__FMA__) && defined(__x86_64__)
#define SUFFIX_float "ps"
#define SUFFIX_double "pd"
#define ON_X86(name) name FOR_TYPE(SUFFIX_, REAL) " %2, %1, %0"
#endif

// sum += x y. Left to itself, GCC loads all operands of a tile first, and then copies or spills the sums.
#ifdef ON_X86
#define ADD_PRODUCT(sum, x, y) __asm__ volatile(ON_X86("vfmadd231") : "+v"(sum) : "v"(x), "v"(y))
#define ADD_PRODUCT_AT(sum, x, pointer) \
  __asm__ volatile(ON_X86("vfmadd231") : "+v"(sum) : "v"(x), "m"(VECTOR_AT(pointer)))
#else
#define ADD_PRODUCT(sum, x, y) sum += (x) * (y)
#define ADD_PRODUCT_AT(sum, x, pointer) sum += (x) * VECTOR_AT(pointer)
#endif

INLINE Vector all(real x) { return x - (Vector){0}; }

// Copies fewer than LANES numbers, by the binary digits of their count.
INLINE void copy_few(real *to, const real *from, Int n) {
  UNROLLED for (int piece = LANES / 2; piece; piece /= 2) {
    if (n & piece) memcpy(to, from, piece * sizeof(real)), to += piece, from += piece;
  }
}

// The bits of a vector; a comparison sets all bits of the lanes in which it holds.
typedef FOR_TYPE(WORD_, REAL) Word;
typedef Word Bits __attribute__((vector_size(VECTOR_BYTES)));

INLINE Bits lane_numbers(void) {
  static const Word numbers[16] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
  Bits bits;
  return memcpy(&bits, numbers, sizeof bits), bits;
}

// Masked moves touch no memory outside their lanes. A sanitizer could not check that.
#if defined(ON_X86) && !defined(__SANITIZE_ADDRESS__)
#define MASKED(name) name FOR_TYPE(SUFFIX_, REAL)
#endif

// Loads min(n, LANES) numbers; the other lanes are zero.
INLINE Vector load(const real *from, Int n) {
  if (__builtin_expect(n >= LANES, 1)) return VECTOR_AT(from);
  Vector v = {0};
#if defined(MASKED) && defined(__AVX512F__)
  __asm__(MASKED("vmovu") " %1, %0%{%2%}%{z%}" : "=v"(v) : "m"(VECTOR_AT(from)), "Yk"((uint16_t)((1 << n) - 1)));
#elif defined(MASKED)
  __asm__(MASKED("vmaskmov") " %1, %2, %0" : "=x"(v) : "m"(VECTOR_AT(from)), "x"(lane_numbers() < (Word)n));
#else
  copy_few((real *)&v, from, n);
#endif
  return v;
}

// Stores min(n, LANES) numbers.
INLINE void store(real *to, Int n, Vector v) {
  if (__builtin_expect(n >= LANES, 1)) {
    VECTOR_AT(to) = v;
  } else {
#if defined(MASKED) && defined(__AVX512F__)
    __asm__(MASKED("vmovu") " %1, %0%{%2%}" : "+m"(VECTOR_AT(to)) : "v"(v), "Yk"((uint16_t)((1 << n) - 1)));
#else
    Vector held = v;
    copy_few(to, (real *)&held, n);
#endif
  }
}

// The sum of the lanes of a vector, by halves.
INLINE real sum_of_lanes(Vector v) {
  typedef real Quarter __attribute__((vector_size(16)));
  union {
    Vector whole;
    Quarter quarters[VECTOR_BYTES / 16];
  } parts = {v};
  UNROLLED for (int half = VECTOR_BYTES / 32; half; half /= 2) {
    UNROLLED for (int i = 0; i < half; i++) parts.quarters[i] += parts.quarters[i + half];
  }
  real sum = 0;
  UNROLLED for (int i = 0; i < 16 / sizeof(real); i++) sum += parts.quarters[0][i];
  return sum;
}

INLINE real *allocate(Int numbers) { return aligned_alloc(64, rounded_up(most(numbers, 1) * sizeof(real), 64)); }

// The entry from XLA. An operand of int32 comes first and holds the static arguments; the arrays follow.

typedef XLA_FFI_CallFrame Call;

INLINE const XLA_FFI_Buffer *operand(const Call *call, int i) { return call->args.args[i + 1]; }
INLINE const XLA_FFI_Buffer *result(const Call *call, int i) { return call->rets.rets[i]; }
INLINE const int32_t *settings(const Call *call) { return operand(call, -1)->data; }

// Answers XLA's question for the version of its interface, or runs a kernel, which returns false without memory.
static XLA_FFI_Error *enter(Call *call, bool kernel(const Call *)) {
  if (call->extension_start && call->extension_start->type == XLA_FFI_Extension_Metadata) {
    XLA_FFI_Metadata *metadata = ((XLA_FFI_Metadata_Extension *)call->extension_start)->metadata;
    metadata->api_version =
        (XLA_FFI_Api_Version){XLA_FFI_Api_Version_STRUCT_SIZE, NULL, XLA_FFI_API_MAJOR, XLA_FFI_API_MINOR};
    metadata->traits = 0;
    return NULL;
  }
  if (kernel(call)) return NULL;
  XLA_FFI_Error_Create_Args error = {XLA_FFI_Error_Create_Args_STRUCT_SIZE, NULL,
                                     "Out of memory in a CPU kernel of jfed; use a smaller batch or model.",
                                     XLA_FFI_Error_Code_RESOURCE_EXHAUSTED};
  return call->api->XLA_FFI_Error_Create(&error);
}

#define EXPORT(kernel) \
  XLA_FFI_Error *jfed_##kernel(Call *call) { return enter(call, kernel); }

// Tasks. Their number depends on shapes alone, and no two write the same number, so that the bits of a result do not
// depend on which threads run them.

typedef void Task(const void *job, Int number, real *scratch);

typedef struct {
  Task *task;
  const void *job;
  Int tasks, scratch, threads;
  _Atomic Int next;    // the first task that no thread has taken
  _Atomic Int owners;  // threads that may still read this record; a helper may start after the call has returned
  Int finished;
  pthread_mutex_t lock;
  pthread_cond_t all_finished;
} Queue;

static _Atomic Int working;  // threads that run tasks of any queue

// Runs tasks until none is left. A helper also stops once there are more working threads than XLA has.
static void work_on(Queue *queue, real *scratch, bool is_helper) {
  Int number, finished = 0;
  working++;
  while (!(is_helper && working > queue->threads) && (number = queue->next++) < queue->tasks) {
    queue->task(queue->job, number, scratch);
    finished++;
  }
  working--;
  pthread_mutex_lock(&queue->lock);
  queue->finished += finished;
  if (is_helper) pthread_cond_signal(&queue->all_finished);
  while (!is_helper && queue->finished < queue->tasks) pthread_cond_wait(&queue->all_finished, &queue->lock);
  pthread_mutex_unlock(&queue->lock);
}

static void release(Queue *queue) {
  if (--queue->owners) return;
  pthread_cond_destroy(&queue->all_finished);
  pthread_mutex_destroy(&queue->lock);
  free(queue);
}

static void help(void *data) {
  Queue *queue = data;
  real *scratch = queue->next < queue->tasks ? allocate(queue->scratch) : NULL;
  if (scratch) work_on(queue, scratch, true);
  free(scratch);
  release(queue);
}

// Whether a call of XLA's interface succeeded; frees its error.
static bool succeeded(const Call *call, XLA_FFI_Error *error) {
  XLA_FFI_Error_Destroy_Args args = {XLA_FFI_Error_Destroy_Args_STRUCT_SIZE, NULL, error};
  if (error) call->api->XLA_FFI_Error_Destroy(&args);
  return !error;
}

// Runs `task(job, i, scratch)` for all i below `tasks`, each with `scratch` numbers of memory; false without memory.
// The calling thread takes tasks itself and waits only for those that have started, so busy threads cannot block it.
// Without a `call` it runs all of them.
static bool run(const Call *call, Task *task, const void *job, Int tasks, Int scratch) {
  Queue *queue = malloc(sizeof(Queue));
  real *own = allocate(scratch);
  if (!queue || !own) {
    free(queue), free(own);
    return false;
  }
  *queue = (Queue){.task = task, .job = job, .tasks = tasks, .scratch = scratch, .threads = 1, .owners = 1};
  pthread_mutex_init(&queue->lock, NULL);
  pthread_cond_init(&queue->all_finished, NULL);
  XLA_FFI_ThreadPool_NumThreads_Args count = {XLA_FFI_ThreadPool_NumThreads_Args_STRUCT_SIZE, NULL,
                                              call ? call->ctx : NULL, &queue->threads};
  if (call && tasks > 1) succeeded(call, call->api->XLA_FFI_ThreadPool_NumThreads(&count));
  for (Int helpers = least(tasks, queue->threads - working) - 1; helpers > 0; helpers--) {
    XLA_FFI_ThreadPool_Schedule_Args helper = {XLA_FFI_ThreadPool_Schedule_Args_STRUCT_SIZE, NULL, call->ctx, help,
                                               queue};
    queue->owners++;
    if (!succeeded(call, call->api->XLA_FFI_ThreadPool_Schedule(&helper))) queue->owners--;
  }
  work_on(queue, own, false);
  free(own);
  release(queue);
  return true;
}
