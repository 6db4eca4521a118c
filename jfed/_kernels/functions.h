// Elementwise functions of vectors. In float they are within 1e-6 of the exact result; double takes the C library's.

#pragma once

#include <math.h>

#include "runtime.h"

// The bits of a vector; a comparison sets all bits of the lanes in which it holds.
typedef FOR_TYPE(WORD_, REAL) Bits __attribute__((vector_size(VECTOR_BYTES)));

INLINE Vector only(Bits where, Vector x) { return (Vector)(where & (Bits)x); }
INLINE Vector choose(Bits where, Vector x, Vector y) { return (Vector)((where & (Bits)x) | (~where & (Bits)y)); }

// Both give NaN if either operand is.
INLINE Vector larger(Vector x, Vector y) { return choose((x > y) | (x != x), x, y); }
INLINE Vector smaller(Vector x, Vector y) { return choose((x < y) | (x != x), x, y); }

INLINE Vector absolute(Vector x) { return only(~(Bits)all(-0.0), x); }
INLINE Vector with_sign_of(Vector sign, Vector x) { return choose((Bits)all(-0.0), sign, x); }

// Sets `y` to an expression of `x[i]`, lane by lane.
#define BY_LANE(y, expression) \
  for (int i = 0; i < LANES; i++) y[i] = expression

INLINE Vector square_root(Vector x) {
  BY_LANE(x, sizeof(real) == 4 ? sqrtf(x[i]) : sqrt(x[i]));
  return x;
}

#define IS_double 1
#if FOR_TYPE(IS_, REAL)

#define FROM_LIBRARY(name, function) \
  INLINE Vector name(Vector x) {     \
    BY_LANE(x, function(x[i]));      \
    return x;                        \
  }

FROM_LIBRARY(exponential, exp)
FROM_LIBRARY(hyperbolic_tangent, tanh)
FROM_LIBRARY(error_function, erf)
FROM_LIBRARY(error_complement, erfc)

#else

// The polynomial with n coefficients, of which the constant comes first.
INLINE Vector polynomial(Vector x, int n, const real *coefficients) {
  Vector y = all(coefficients[n - 1]);
  UNROLLED for (int i = n - 2; i >= 0; i--) y = y * x + coefficients[i];
  return y;
}

// Splits x into n log(2) + r with a whole number n, and returns exp(r) - 1 by its Taylor series.
INLINE Vector reduced_exponential(Vector x, Bits *n) {
  const real rounder = 0x1.8p23f, series[] = {1. / 2, 1. / 6, 1. / 24, 1. / 120, 1. / 720, 1. / 5040};
  Vector shifted = x * 1.44269504f + rounder, whole = shifted - rounder;
  Vector r = x - whole * 0.693359375f + whole * 2.12194440e-4f;  // the first product is exact
  *n = (Bits)shifted - (Bits)all(rounder);
  return r + r * r * polynomial(r, 6, series);
}

INLINE Vector power_of_two(Bits n) { return (Vector)(((n + 127) & 255) << 23); }

INLINE Vector exponential(Vector x) {
  Bits n;
  x = choose(x < -104.f, all(-104), choose(x > 89.f, all(89), x));
  Vector near_one = reduced_exponential(x, &n) + 1;
  return near_one * power_of_two(n >> 1) * power_of_two(n - (n >> 1));  // 2^n itself may be out of range
}

INLINE Vector hyperbolic_tangent(Vector x) {
  Bits n;
  Vector size = absolute(x), near_zero = reduced_exponential(2 * choose(size > 10.f, all(10), size), &n);
  Vector less_one = power_of_two(n) * near_zero + (power_of_two(n) - 1);  // exp(2 |x|) - 1
  return with_sign_of(x, less_one / (less_one + 2));
}

// The coefficients below minimise the squared relative error at Chebyshev points.

// erfc(x) for x >= 0, as exp(-x^2) times a polynomial in 1 / (1 + 0.4 x).
INLINE Vector upper_tail(Vector x) {
  const real fit[] = {0.225639135,  0.226355851,  0.202535823,  0.190765455, 0.0861275122,
                      0.0784775838, 0.0924860463, -0.144520417, 0.0421330743};
  Vector t = 1 / (1 + 0.4f * x);
  return exponential(-x * x) * t * polynomial(t, 9, fit);
}

INLINE Vector error_complement(Vector x) {
  Vector tail = upper_tail(absolute(x));
  return choose(x < 0.f, 2 - tail, tail);
}

INLINE Vector error_function(Vector x) {
  const real fit[] = {1.12837911,    -0.37612626,     0.112835824,   -0.0268536918,
                      0.00518809911, -0.000800818903, 7.84725926e-05};
  Vector size = absolute(x);
  return choose(size < 1.f, x * polynomial(x * x, 7, fit), with_sign_of(x, 1 - upper_tail(size)));
}

#endif
