// The instructions of a map: each computes one elementwise operation on a block of numbers in the cache.
//
// Booleans are 0 and 1. Each operation rounds by itself, so its result does not depend on what it is fused with.

#pragma once

#include "functions.h"

// In the order of `OPERATIONS` in jfed/_cpu/jobs.py.
#define OPERATIONS(X)                                          \
  X(COPY, x)                                                   \
  X(NEG, -x)                                                   \
  X(ABS, absolute(x))                                          \
  X(SQRT, square_root(x))                                      \
  X(EXP, exponential(x))                                       \
  X(TANH, hyperbolic_tangent(x))                               \
  X(LOGISTIC, 1 / (1 + exponential(-x)))                       \
  X(ERF, error_function(x))                                    \
  X(ERFC, error_complement(x))                                 \
  X(ADD, x + y)                                                \
  X(SUB, x - y)                                                \
  X(MUL, x * y)                                                \
  X(DIV, x / y)                                                \
  X(MAX, larger(x, y))                                         \
  X(MIN, smaller(x, y))                                        \
  X(AND, only((Bits)x, y))                                     \
  X(OR, (Vector)((Bits)x | (Bits)y))                           \
  X(EQ, only(x == y, all(1)))                                  \
  X(NE, only(x != y, all(1)))                                  \
  X(LT, only(x < y, all(1)))                                   \
  X(LE, only(x <= y, all(1)))                                  \
  X(WHERE, choose(x != 0, y, z))                               \
  X(MULADD, x * y + z)                                         \
  X(MULMUL, x * y * z)                                         \
  X(ADDMUL, (x + y) * z)                                       \
  X(SUBMUL, (x - y) * z)                                       \
  X(ADDADD, x + y + z)                                         \
  X(ONLY, only(x != 0, y))                                     \
  X(ONLY_LT, only(x < y, z))                                   \
  X(AT_LEAST, choose(x < y, y, x))                             \
  X(AT_MOST, choose(y < x, y, x))

#define AS_NAME(name, expression) name,
enum { OPERATIONS(AS_NAME) };

typedef struct {
  Int operation, to, x, y, z;  // the last four are numbers of registers
} Instruction;

#define AS_CASE(name, expression)                                                                           \
  case name:                                                                                                \
    _Pragma("GCC unroll 2") for (Int line = 0; line < n; line += LINE) {                                    \
      FETCH(soon, line * sizeof(real));                                                                     \
      UNROLLED for (Int lane = 0, i = line; lane < LINE; lane += LANES, i += LANES) {                       \
        __attribute__((unused)) Vector x = VECTOR_AT(xs + i), y = VECTOR_AT(ys + i), z = VECTOR_AT(zs + i); \
        VECTOR_AT(to + i) = expression;                                                                     \
      }                                                                                                     \
    }                                                                                                       \
    break;

// Runs instructions on the first n numbers of their registers, and on the rest of the last line. Meanwhile the first
// `upcoming` of them each fetch n numbers from one of the places `ahead` into the cache.
OUT_OF_LINE void execute(const Instruction *instruction, Int count, real *const *registers, Int n,
                         const real *const *ahead, Int upcoming) {
  for (Int step = 0; step < count; step++, instruction++) {
    real *to = registers[instruction->to];
    const real *xs = registers[instruction->x], *ys = registers[instruction->y], *zs = registers[instruction->z];
    const real *soon = step < upcoming ? ahead[step] : to;
    switch (instruction->operation) { OPERATIONS(AS_CASE) }
  }
}
