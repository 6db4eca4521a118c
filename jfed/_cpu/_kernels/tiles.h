// A block of a convolution by Winograd's algorithm (Lavin and Gray 2015, arXiv:1509.09308).
//
// A row is a tile of 6 x 6 inputs. It gives 4 x 4 outputs of a 3 x 3 kernel, or 2 x 2 of a 5 x 5 one, with 36
// multiplications instead of 144 or 100. Kernel and outputs are polynomials that are evaluated at 0, P, -P, Q, -Q and
// infinity; points whose product is near 1 keep the rounding small. A transformed block is POINTS matrices, `plane`
// numbers apart. Strides must be 1, and LANES must divide I and O.

#pragma once

#include "blocks.h"
#include "product.h"

enum {
  SIDE = 6,  // of a tile of inputs
  POINTS = SIDE * SIDE,
  CHANNELS = 32,  // input channels that are transformed at once
  // Numbers that a task needs, for the transforms of its inputs, kernel and outputs.
  TILES_SCRATCH = POINTS * (LAST_BLOCK * CHANNELS + CHANNELS * PANEL + LAST_BLOCK * PANEL + 3 * LANES),
};

static const real P = 0.625, Q = 1.5;

// One more vector than needed, so that the planes do not compete for the same lines of the cache.
INLINE Int plane_of(Int rows, Int columns) { return rows * columns + LANES; }

// Evaluates the polynomial with n coefficients at the six points.
INLINE void evaluate(int n, const Vector *c, Vector *v) {
  Vector even_p = c[0], even_q = c[0], odd_p = P * c[1], odd_q = Q * c[1];
  if (n > 2) even_p += P * P * c[2], even_q += Q * Q * c[2];
  if (n > 3) odd_p += P * P * P * c[3], odd_q += Q * Q * Q * c[3];
  if (n > 4) even_p += P * P * P * P * c[4], even_q += Q * Q * Q * Q * c[4];
  v[0] = c[0];
  v[1] = even_p + odd_p, v[2] = even_p - odd_p;
  v[3] = even_q + odd_q, v[4] = even_q - odd_q;
  v[5] = c[n - 1];
}

// The transpose of `evaluate`.
INLINE void collect(int n, const Vector *v, Vector *c) {
  Vector even_p = v[1] + v[2], odd_p = v[1] - v[2], even_q = v[3] + v[4], odd_q = v[3] - v[4];
  c[0] = v[0] + even_p + even_q;
  c[1] = P * odd_p + Q * odd_q;
  if (n > 2) c[2] = P * P * even_p + Q * Q * even_q;
  if (n > 3) c[3] = P * P * P * odd_p + Q * Q * Q * odd_q;
  if (n > 4) c[4] = P * P * P * P * even_p + Q * Q * Q * Q * even_q;
  c[n - 1] += v[5];
}

// The transpose of Lagrange's interpolation at the six points.
INLINE void spread(const Vector *d, Vector *v) {
  const real pp = P * P, qq = Q * Q, at_p = 1 / (2 * pp * (pp - qq)), at_q = 1 / (2 * qq * (qq - pp));
  Vector even_p = at_p * (d[4] - qq * d[2]), odd_p = d[3] - qq * d[1];
  Vector even_q = at_q * (d[4] - pp * d[2]), odd_q = d[3] - pp * d[1];
  v[0] = d[0] - (pp + qq) / (pp * qq) * d[2] + 1 / (pp * qq) * d[4];
  v[1] = even_p + at_p * P * odd_p, v[2] = even_p - at_p * P * odd_p;
  v[3] = even_q + at_q * Q * odd_q, v[4] = even_q - at_q * Q * odd_q;
  v[5] = pp * qq * d[1] - (pp + qq) * d[3] + d[5];
}

// Where each entry of a square of pixels, or of the kernel's taps, has its run of numbers.
typedef struct {
  real *at[SIDE][SIDE];
} Square;

// Transforms the vectors at `offset` of a square of n x n along both axes: by `spread` if n is SIDE, else by
// `evaluate`.
INLINE void transform(int n, const Square *from, Int offset, real *to, Int plane) {
  Vector half[SIDE][SIDE], line[SIDE], out[SIDE];
  UNROLLED for (int i = 0; i < n; i++) {
    UNROLLED for (int j = 0; j < n; j++) line[j] = VECTOR_AT(from->at[i][j] + offset);
    n == SIDE ? spread(line, half[i]) : evaluate(n, line, half[i]);
  }
  for (int j = 0; j < SIDE; j++) {
    UNROLLED for (int i = 0; i < n; i++) line[i] = half[i][j];
    n == SIDE ? spread(line, out) : evaluate(n, line, out);
    UNROLLED for (int i = 0; i < SIDE; i++, to += plane) VECTOR_AT(to) = out[i];
  }
}

// The transpose of `transform` for n below SIDE; it sets the vectors of the square, or adds to them.
INLINE void transform_back(int n, const real *from, Int plane, const Square *to, Int offset, bool add) {
  Vector half[SIDE][SIDE], line[SIDE], out[SIDE];
  for (int j = 0; j < SIDE; j++) {
    UNROLLED for (int i = 0; i < SIDE; i++, from += plane) line[i] = VECTOR_AT(from);
    collect(n, line, half[j]);
  }
  for (int i = 0; i < n; i++) {
    UNROLLED for (int j = 0; j < SIDE; j++) line[j] = half[j][i];
    collect(n, line, out);
    UNROLLED for (int j = 0; j < n; j++) {
      if (add) out[j] += VECTOR_AT(to->at[i][j] + offset);
      VECTOR_AT(to->at[i][j] + offset) = out[j];
    }
  }
}

// `transform` of runs of `size` numbers, compiled for each n.
OUT_OF_LINE void transform_all(Int n, Int size, const Square *from, real *to, Int plane) {
  for (Int k = 0; k < size; k += LANES) {
    if (n == 6) transform(6, from, k, to + k, plane);
    if (n == 5) transform(5, from, k, to + k, plane);
    if (n == 4) transform(4, from, k, to + k, plane);
    if (n == 3) transform(3, from, k, to + k, plane);
    if (n == 2) transform(2, from, k, to + k, plane);
  }
}

OUT_OF_LINE void transform_all_back(Int n, Int size, const real *from, Int plane, const Square *to, bool add) {
  for (Int k = 0; k < size; k += LANES) {
    if (n == 5) transform_back(5, from + k, plane, to, k, add);
    if (n == 4) transform_back(4, from + k, plane, to, k, add);
    if (n == 3) transform_back(3, from + k, plane, to, k, add);
    if (n == 2) transform_back(2, from + k, plane, to, k, add);
  }
}

// The square of pixels whose corner is at a place; those outside the image are at `outside`.
INLINE void find_pixels(Images images, Place corner, Int side, real *outside, Square *square) {
  for (Int i = 0, row = corner.row; i < side; i++, row++) {
    Int first = corner.image * images.image + row * images.row + corner.column * images.pixel;
    Int columns = row >= 0 && row < images.height ? images.width : 0;
    UNROLLED for (Int j = 0; j < SIDE; j++) {
      bool within = (uint64_t)(corner.column + j) < (uint64_t)columns;
      square->at[i][j] = within ? images.at + (first + j * images.pixel) : outside;
    }
  }
}

// The taps of a panel of the kernel, from input channel `first` on.
static void find_taps(const Convolution *c, real *panel, Int width, Int first, Square *square) {
  for (Int i = 0; i < c->taps; i++) {
    for (Int j = 0; j < c->taps; j++)
      square->at[i][j] = panel + ((i * c->taps + j) * c->x.channels + first) * width;
  }
}

static real ZEROS[PANEL];

// Starts to fetch `size` channels of the pixels that a tile adds to the one on its left.
INLINE void fetch_pixels(Images images, Place corner, Int side, Int fresh, Int size) {
  Int first = corner.image * images.image + corner.row * images.row + corner.column * images.pixel;
  for (Int i = 0; i < side; i++) {
    for (Int j = corner.column > 0 ? side - fresh : 0; j < side; j++) {
      Int pixel = first + i * images.row + j * images.pixel;
      for (Int k = 0; k < size; k += LINE) FETCH(images.at, (pixel + k) * sizeof(real));
    }
  }
}

// Transforms `size` channels, from `first` on, of the input tiles of a block to rows of that size.
OUT_OF_LINE void read_inputs(const Convolution *c, const Place *places, Int count, Int first, Int size, real *to) {
  Images images = c->x;
  images.at += first;
  Square square;
  for (Int n = 0; n < count; n++) {
    Place corner = {places[n].image, places[n].row - c->top, places[n].column - c->left};
    Place later = places[least(n + 1, count - 1)];
    fetch_pixels(images, (Place){later.image, later.row - c->top, later.column - c->left}, SIDE, c->tile, size);
    find_pixels(images, corner, SIDE, ZEROS, &square);
    transform_all(SIDE, size, &square, to + n * size, plane_of(count, size));
  }
}

// The same for the output tiles, or the other way.
OUT_OF_LINE void move_outputs(const Convolution *c, const Place *places, Int count, Int first, Int size, real *rows,
                              bool back) {
  Images images = c->y;
  images.at += first;
  Square square;
  real unused[PANEL];
  for (Int n = 0; n < count; n++) {
    fetch_pixels(images, places[least(n + 1, count - 1)], c->tile, c->tile, size);
    find_pixels(images, places[n], c->tile, back ? unused : ZEROS, &square);
    if (back) transform_all_back(c->tile, size, rows + n * size, plane_of(count, size), &square, false);
    if (!back) transform_all(c->tile, size, &square, rows + n * size, plane_of(count, size));
  }
}

// Looks at a vector at a time, since after a ReLU no processor can predict which channel is the first above 0.
INLINE bool is_black(const real *pixel, Int channels) {
  typedef uint64_t Words __attribute__((vector_size(VECTOR_BYTES)));
  for (Int k = 0; pixel != ZEROS && k < channels; k += LANES) {
    Words is_lit = (Words)(VECTOR_AT(pixel + k) != 0);
    uint64_t any = 0;
    UNROLLED for (int i = 0; i < VECTOR_BYTES / 8; i++) any |= is_lit[i];
    if (any) return false;
  }
  return true;
}

// Sets the outputs of a tile to 0 whose inputs are all 0. The transforms leave rounding noise there, which would open
// the ReLU that follows.
OUT_OF_LINE void keep_zeros(const Convolution *c, Place place, Int first, Int size) {
  Square inputs, outputs;
  Place corner = {place.image, place.row - c->top, place.column - c->left};
  find_pixels(c->x, (Place){corner.image, corner.row + 2, corner.column + 2}, 2, ZEROS, &inputs);
  bool may_be_black = false;  // every window holds one of the four pixels in the middle
  UNROLLED for (int i = 0; i < 4; i++) may_be_black |= is_black(inputs.at[i / 2][i % 2], c->x.channels);
  if (!may_be_black) return;
  find_pixels(c->x, corner, SIDE, ZEROS, &inputs);
  find_pixels(c->y, place, c->tile, NULL, &outputs);
  uint64_t black = 0, window = 0;
  for (int i = 0; i < SIDE; i++) {
    for (int j = 0; j < SIDE; j++) {
      black |= (uint64_t)is_black(inputs.at[i][j], c->x.channels) << (i * SIDE + j);
      window |= (uint64_t)(i < c->taps && j < c->taps) << (i * SIDE + j);
    }
  }
  for (int i = 0; i < c->tile; i++) {
    for (int j = 0; j < c->tile; j++) {
      bool sees_nothing = !(window << (i * SIDE + j) & ~black);
      if (sees_nothing && outputs.at[i][j]) memset(outputs.at[i][j] + first, 0, size * sizeof(real));
    }
  }
}

static void forward_by_tiles(const Convolution *c, const Place *places, Int count, Int panel, real *outputs) {
  Int width = panel_width(c, panel);
  for (Int first = 0; first < c->x.channels; first += CHANNELS) {
    Int channels = least(CHANNELS, c->x.channels - first);
    Int of_outputs = plane_of(count, width), of_inputs = plane_of(count, channels),
        of_kernel = plane_of(channels, width);
    real *inputs = outputs + POINTS * of_outputs, *kernel = inputs + POINTS * of_inputs;
    Square taps;
    find_taps(c, panel_at(c, 0, panel), width, first, &taps);
    transform_all(c->taps, channels * width, &taps, kernel, of_kernel);
    read_inputs(c, places, count, first, channels, inputs);
    for (Int point = 0; point < POINTS; point++) {
      Matrix rows = {inputs + point * of_inputs, channels, 1};
      product(count, channels, width, rows, kernel + point * of_kernel, outputs + point * of_outputs, first > 0);
    }
  }
  move_outputs(c, places, count, panel * PANEL, width, outputs, true);
  for (Int n = 0; n < count; n++) keep_zeros(c, places[n], panel * PANEL, width);
}

static void weights_by_tiles(const Convolution *c, const Place *places, Int count, Int panel, real *sums, bool add,
                             real *outputs) {
  Int width = panel_width(c, panel);
  move_outputs(c, places, count, panel * PANEL, width, outputs, false);
  for (Int first = 0; first < c->x.channels; first += CHANNELS) {
    Int channels = least(CHANNELS, c->x.channels - first);
    Int of_outputs = plane_of(count, width), of_inputs = plane_of(count, channels),
        of_kernel = plane_of(channels, width);
    real *inputs = outputs + POINTS * of_outputs, *kernel = inputs + POINTS * of_inputs;
    read_inputs(c, places, count, first, channels, inputs);
    for (Int point = 0; point < POINTS; point++) {
      Matrix columns = {inputs + point * of_inputs, 1, channels};
      product(channels, count, width, columns, outputs + point * of_outputs, kernel + point * of_kernel, false);
    }
    Square taps;
    find_taps(c, sums, width, first, &taps);
    transform_all_back(c->taps, channels * width, kernel, of_kernel, &taps, add);
  }
}
