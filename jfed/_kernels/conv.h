// A 2-D convolution in NHWC/HWIO and its two gradients, block by block in a core's cache.
//
// Each of the three gathers a block of rows from the images, multiplies it by a panel of the kernel or of dy, and
// writes or adds the result. A row is either the patch of one output pixel, or Winograd's transform of a tile of 6 x 6
// inputs. The latter gives 4 x 4 outputs of a 3 x 3 kernel, or 2 x 2 of a 5 x 5 one, with 36 multiplications instead of
// 144 or 100 (Lavin and Gray 2015, arXiv:1509.09308).
//
// Notation: B images of H x W pixels and I channels, H' x W' after the convolution; kernels of h x w to O channels. A
// panel is up to PANEL columns of a matrix, stored row by row and filled up with zeros to whole vectors.

#pragma once

#include "product.h"
#include "runtime.h"

enum {
  PANEL = 64,
  BLOCK = 48,                    // rows of a task
  LAST_BLOCK = BLOCK * 3 / 2,    // the last task also takes a remainder of less than half a block
  SPAN = 96,                     // entries of a patch that are gathered at once
  CHANNELS = 32,                 // input channels of a tile that are transformed at once
  SIDE = 6,                      // of a tile of inputs
  POINTS = SIDE * SIDE,
  PARTS = 16,                    // sums over parts of the batch, for the kernel's gradient, at most
  PARTS_NUMBERS = 1 << 17,       // and their total size, unless one sum is larger
};

typedef struct {
  Int images, height, width, inputs;  // B, H, W, I
  Int high, wide, outputs;            // H', W', O
  Int taps_down, taps_across;         // h, w
  Int down, across, top, left;        // strides, and padding before the first pixel
  Int tile;                           // outputs along the side of a tile; 1 for patches
  real *x, *y;                        // [B, H, W, I] and [B, H', W', O], or their gradients
  real *panels;                       // of the kernel as a matrix [h w I, O], of its transpose, or of its gradient
  Int parts;                          // of the batch, each with panels of its own for the kernel's gradient
} Convolution;

// Panels.

INLINE Int panel_width(Int columns, Int panel) { return least(PANEL, rounded_up(columns, LANES) - panel * PANEL); }
INLINE Int panels_size(Int rows, Int columns) { return rows * rounded_up(columns, LANES); }
INLINE Int depth_of(const Convolution *c) { return c->taps_down * c->taps_across * c->inputs; }

// Copies `rows` x `columns` entries of a matrix to a panel.
OUT_OF_LINE void pack(Matrix from, Int rows, Int columns, real *panel) {
  Int width = rounded_up(columns, LANES);
  if (from.column == 1) {
    for (Int i = 0; i < rows; i++) {
      for (Int j = 0; j < columns; j += LANES) VECTOR_AT(panel + i * width + j) = load(from.at + i * from.row + j, columns - j);
    }
    return;
  }
  if (width > columns) memset(panel, 0, rows * width * sizeof(real));
  for (Int first = 0; first < columns; first += 8) {  // few columns at a time, whose lines stay in the cache
    for (Int i = 0; i < rows; i++) {
      for (Int j = first; j < least(first + 8, columns); j++) panel[i * width + j] = from.at[i * from.row + j * from.column];
    }
  }
}

// Matrices of one shape that are packed one below the other.
typedef struct {
  Matrix first;
  Int count, step, rows, columns;
  real *panels;
} Packing;

static void pack_panel(const void *job, Int panel, real *scratch) {
  const Packing *p = job;
  Int width = panel_width(p->columns, panel);
  for (Int n = 0; n < p->count; n++) {
    Matrix from = p->first;
    from.at += n * p->step + panel * PANEL * from.column;
    real *to = p->panels + p->count * p->rows * panel * PANEL + n * p->rows * width;
    pack(from, p->rows, least(PANEL, p->columns - panel * PANEL), to);
  }
}

// Rows: output pixels, or tiles of them.

typedef struct {
  Int image, row, column;  // of the first output pixel
} Place;

INLINE Int rows_of(const Convolution *c) { return c->images * divided_up(c->high, c->tile) * divided_up(c->wide, c->tile); }
INLINE Int blocks_of(Int rows) { return most(1, (rows + BLOCK / 2) / BLOCK); }

// Finds the places of a block of the rows from `first` to `end`, and returns their number.
static Int find_block(const Convolution *c, Int first, Int end, Int block, Place *places) {
  Int down = divided_up(c->high, c->tile), across = divided_up(c->wide, c->tile), row = first + block * BLOCK;
  Int count = block + 1 < blocks_of(end - first) ? BLOCK : end - row;
  Place at = {row / across / down, row / across % down * c->tile, row % across * c->tile};
  for (Int n = 0; n < count; n++) {
    places[n] = at;
    if ((at.column += c->tile) < c->wide) continue;
    at.column = 0;
    if ((at.row += c->tile) < c->high) continue;
    at.row = 0;
    at.image++;
  }
  return count;
}

INLINE real *output_at(const Convolution *c, Place at) {
  return c->y + ((at.image * c->high + at.row) * c->wide + at.column) * c->outputs;
}

// Patches.

// Copies the entries from `first` to `end` of patches out of the images into rows of `width`, or adds them back.
OUT_OF_LINE void move_patches(const Convolution *c, const Place *places, Int count, Int first, Int end, real *patches,
                              Int width, bool back) {
  Int line = c->taps_across * c->inputs, image_line = c->width * c->inputs;
  if (!back) memset(patches, 0, count * width * sizeof(real));
  for (Int tap = first / line; tap * line < end; tap++) {
    for (Int n = 0; n < count; n++) {
      Int row = places[n].row * c->down - c->top + tap, start = (places[n].column * c->across - c->left) * c->inputs;
      Int low = most(most(first - tap * line, 0), -start), high = least(least(end - tap * line, line), image_line - start);
      if (row < 0 || row >= c->height || low >= high) continue;
      real *image = c->x + (places[n].image * c->height + row) * image_line + start + low;
      real *patch = patches + n * width + tap * line - first + low;
      if (!back) memcpy(patch, image, (high - low) * sizeof(real));
      Int k = 0;
      for (; back && k + LANES <= high - low; k += LANES) VECTOR_AT(image + k) += VECTOR_AT(patch + k);
      for (; back && k < high - low; k++) image[k] += patch[k];
    }
  }
}

static void forward_by_patches(const Convolution *c, const Place *places, Int count, Int panel, real *scratch) {
  Int depth = depth_of(c), width = panel_width(c->outputs, panel), columns = c->outputs - panel * PANEL;
  real *patches = scratch, *sums = patches + LAST_BLOCK * SPAN, *y = output_at(c, places[0]) + panel * PANEL;
  const real *kernel = c->panels + depth * panel * PANEL;
  for (Int k = 0; k < depth; k += SPAN) {
    Int span = least(SPAN, depth - k);
    move_patches(c, places, count, k, k + span, patches, span, false);
    product(count, span, width, (Matrix){patches, span, 1}, kernel + k * width, sums, k > 0);
  }
  for (Int n = 0; n < count; n++) {
    for (Int j = 0; j < width; j += LANES) store(y + n * c->outputs + j, columns - j, VECTOR_AT(sums + n * width + j));
  }
}

static void weights_by_patches(const Convolution *c, const Place *places, Int count, Int panel, real *sums, bool add,
                               real *scratch) {
  Int depth = depth_of(c), width = panel_width(c->outputs, panel);
  real *patches = scratch, *dy = patches + LAST_BLOCK * SPAN;
  Matrix rows = {output_at(c, places[0]) + panel * PANEL, c->outputs, 1};
  pack(rows, count, least(PANEL, c->outputs - panel * PANEL), dy);
  for (Int k = 0; k < depth; k += SPAN) {
    Int span = least(SPAN, depth - k);
    move_patches(c, places, count, k, k + span, patches, span, false);
    product(span, count, width, (Matrix){patches, 1, span}, dy, sums + k * width, add);
  }
}

// Patches overlap, so a task takes whole images.
INLINE Int images_of_task(const Convolution *c) { return divided_up(2 * BLOCK, c->high * c->wide); }

static void input_by_patches(const void *job, Int task, real *shares) {
  const Convolution *c = job;
  Int first = task * images_of_task(c), end = least(first + images_of_task(c), c->images);
  Int depth = depth_of(c), pixels = c->high * c->wide, size = c->height * c->width * c->inputs;
  memset(c->x + first * size, 0, (end - first) * size * sizeof(real));
  for (Int block = 0; block < blocks_of((end - first) * pixels); block++) {
    Place places[LAST_BLOCK];
    Int count = find_block(c, first * pixels, end * pixels, block, places);
    for (Int k = 0; k < depth; k += PANEL) {
      Int width = panel_width(depth, k / PANEL);
      for (Int o = 0; o < c->outputs; o += SPAN) {
        Matrix dy = {output_at(c, places[0]) + o, c->outputs, 1};
        product(count, least(SPAN, c->outputs - o), width, dy, c->panels + c->outputs * k + o * width, shares, o > 0);
      }
      move_patches(c, places, count, k, least(k + PANEL, depth), shares, width, true);
    }
  }
}

// Winograd's tiles. Kernel and outputs are polynomials that are evaluated at 0, P, -P, Q, -Q and infinity; points whose
// product is near 1 keep the rounding small. A transformed block is POINTS matrices, `plane` numbers apart. LANES must
// divide I and O.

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

// Transforms the vectors at `offset` of a square of n x n along both axes: by `spread` if n is SIDE, else by `evaluate`.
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

// Images [B, height, width, channels].
typedef struct {
  real *at;
  Int height, width, channels;
} Images;

// The square of pixels whose corner is at a place; those outside the image are at `outside`.
INLINE void find_pixels(Images images, Place corner, Int side, real *outside, Square *square) {
  for (Int i = 0, row = corner.row; i < side; i++, row++) {
    Int first = ((corner.image * images.height + row) * images.width + corner.column) * images.channels;
    Int columns = row >= 0 && row < images.height ? images.width : 0;
    UNROLLED for (Int j = 0; j < SIDE; j++) {
      bool within = (uint64_t)(corner.column + j) < (uint64_t)columns;
      square->at[i][j] = within ? images.at + (first + j * images.channels) : outside;
    }
  }
}

// The taps of a panel of the kernel, from input channel `first` on.
static void find_taps(const Convolution *c, real *panel, Int width, Int first, Square *square) {
  for (Int i = 0; i < c->taps_down; i++) {
    for (Int j = 0; j < c->taps_across; j++) square->at[i][j] = panel + ((i * c->taps_across + j) * c->inputs + first) * width;
  }
}

static real ZEROS[PANEL];

// Transforms `size` channels, from `first` on, of the input tiles of a block to rows of that size.
OUT_OF_LINE void read_inputs(const Convolution *c, const Place *places, Int count, Int first, Int size, real *to) {
  Images images = {c->x + first, c->height, c->width, c->inputs};
  Square square;
  for (Int n = 0; n < count; n++) {
    Place corner = {places[n].image, places[n].row - c->top, places[n].column - c->left};
    find_pixels(images, corner, SIDE, ZEROS, &square);
    transform_all(SIDE, size, &square, to + n * size, plane_of(count, size));
  }
}

// The same for the output tiles, or the other way.
OUT_OF_LINE void move_outputs(const Convolution *c, const Place *places, Int count, Int first, Int size, real *rows,
                              bool back) {
  Images images = {c->y + first, c->high, c->wide, c->outputs};
  Square square;
  real unused[PANEL];
  for (Int n = 0; n < count; n++) {
    find_pixels(images, places[n], c->tile, back ? unused : ZEROS, &square);
    if (back) transform_all_back(c->tile, size, rows + n * size, plane_of(count, size), &square, false);
    if (!back) transform_all(c->tile, size, &square, rows + n * size, plane_of(count, size));
  }
}

// A task's memory holds the transforms of a block: inputs [count, CHANNELS], kernel [CHANNELS, PANEL], outputs
// [count, PANEL]. That is also enough for patches.
enum { SCRATCH = POINTS * (LAST_BLOCK * CHANNELS + CHANNELS * PANEL + LAST_BLOCK * PANEL + 3 * LANES) };

static void forward_by_tiles(const Convolution *c, const Place *places, Int count, Int panel, real *outputs) {
  Int width = panel_width(c->outputs, panel);
  for (Int first = 0; first < c->inputs; first += CHANNELS) {
    Int channels = least(CHANNELS, c->inputs - first);
    Int of_outputs = plane_of(count, width), of_inputs = plane_of(count, channels), of_kernel = plane_of(channels, width);
    real *inputs = outputs + POINTS * of_outputs, *kernel = inputs + POINTS * of_inputs;
    Square taps;
    find_taps(c, c->panels + depth_of(c) * panel * PANEL, width, first, &taps);
    transform_all(c->taps_down, channels * width, &taps, kernel, of_kernel);
    read_inputs(c, places, count, first, channels, inputs);
    for (Int point = 0; point < POINTS; point++) {
      Matrix rows = {inputs + point * of_inputs, channels, 1};
      product(count, channels, width, rows, kernel + point * of_kernel, outputs + point * of_outputs, first > 0);
    }
  }
  move_outputs(c, places, count, panel * PANEL, width, outputs, true);
}

static void weights_by_tiles(const Convolution *c, const Place *places, Int count, Int panel, real *sums, bool add,
                             real *outputs) {
  Int width = panel_width(c->outputs, panel);
  move_outputs(c, places, count, panel * PANEL, width, outputs, false);
  for (Int first = 0; first < c->inputs; first += CHANNELS) {
    Int channels = least(CHANNELS, c->inputs - first);
    Int of_outputs = plane_of(count, width), of_inputs = plane_of(count, channels), of_kernel = plane_of(channels, width);
    real *inputs = outputs + POINTS * of_outputs, *kernel = inputs + POINTS * of_inputs;
    read_inputs(c, places, count, first, channels, inputs);
    for (Int point = 0; point < POINTS; point++) {
      Matrix columns = {inputs + point * of_inputs, 1, channels};
      product(channels, count, width, columns, outputs + point * of_outputs, kernel + point * of_kernel, false);
    }
    Square taps;
    find_taps(c, sums, width, first, &taps);
    transform_all_back(c->taps_down, channels * width, kernel, of_kernel, &taps, add);
  }
}

// The three kernels. Their settings are the two strides, the padding above and to the left, and whether to take tiles.

static Convolution described(const Call *call, const XLA_FFI_Buffer *x, const XLA_FFI_Buffer *kernel,
                             const XLA_FFI_Buffer *y) {
  const int32_t *s = settings(call);
  return (Convolution){
      .images = x->dims[0], .height = x->dims[1], .width = x->dims[2], .inputs = x->dims[3],
      .high = y->dims[1], .wide = y->dims[2], .outputs = y->dims[3],
      .taps_down = kernel->dims[0], .taps_across = kernel->dims[1],
      .down = s[0], .across = s[1], .top = s[2], .left = s[3], .tile = s[4] ? SIDE + 1 - kernel->dims[0] : 1,
      .x = x->data, .y = y->data,
  };
}

// Packs a kernel into the panels of `c`, and runs tasks that read them.
static bool run_with_kernel(const Call *call, Convolution c, Packing kernel, Task *task, Int tasks) {
  c.panels = kernel.panels = allocate(panels_size(kernel.count * kernel.rows, kernel.columns));
  bool done = c.panels && run(call, pack_panel, &kernel, divided_up(kernel.columns, PANEL), 0) &&
              run(call, task, &c, tasks, SCRATCH);
  free(c.panels);
  return done;
}

static void forward_task(const void *job, Int task, real *scratch) {
  const Convolution *c = job;
  Place places[LAST_BLOCK];
  Int blocks = blocks_of(rows_of(c)), count = find_block(c, 0, rows_of(c), task % blocks, places);
  (c->tile > 1 ? forward_by_tiles : forward_by_patches)(c, places, count, task / blocks, scratch);
}

static bool run_forward(const Call *call, Convolution c, Packing kernel) {
  return run_with_kernel(call, c, kernel, forward_task, blocks_of(rows_of(&c)) * divided_up(c.outputs, PANEL));
}

// x, kernel -> y
static bool conv_forward(const Call *call) {
  Convolution c = described(call, operand(call, 0), operand(call, 1), result(call, 0));
  return run_forward(call, c, (Packing){{operand(call, 1)->data, c.outputs, 1}, 1, 0, depth_of(&c), c.outputs});
}

// dy, kernel -> dx
static bool conv_input(const Call *call) {
  Convolution c = described(call, result(call, 0), operand(call, 1), operand(call, 0));
  const real *kernel = operand(call, 1)->data;
  if (c.tile == 1) {
    Packing transposed = {{kernel, 1, c.outputs}, 1, 0, c.outputs, depth_of(&c)};
    return run_with_kernel(call, c, transposed, input_by_patches, divided_up(c.images, images_of_task(&c)));
  }
  // With strides of 1 it is a convolution of dy, by the taps in reverse order and each transposed.
  Int taps = c.taps_down * c.taps_across, tap = c.inputs * c.outputs;
  Convolution back = described(call, operand(call, 0), operand(call, 1), result(call, 0));
  back.top = c.taps_down - 1 - c.top;
  back.left = c.taps_across - 1 - c.left;
  return run_forward(call, back, (Packing){{kernel + (taps - 1) * tap, 1, c.outputs}, taps, -tap, c.outputs, c.inputs});
}

static void weights_task(const void *job, Int task, real *scratch) {
  const Convolution *c = job;
  Int part = task % c->parts, panel = task / c->parts, blocks = blocks_of(rows_of(c));
  Int first = blocks * part / c->parts, end = blocks * (part + 1) / c->parts;
  real *sums = c->panels + part * panels_size(depth_of(c), c->outputs) + depth_of(c) * panel * PANEL;
  for (Int block = first; block < end; block++) {
    Place places[LAST_BLOCK];
    Int count = find_block(c, 0, rows_of(c), block, places);
    (c->tile > 1 ? weights_by_tiles : weights_by_patches)(c, places, count, panel, sums, block > first, scratch);
  }
}

// Adds up the panels of all parts, in their order, to the kernel's gradient.
static void add_parts(const Convolution *c, real *gradient) {
  Int depth = depth_of(c), size = panels_size(depth, c->outputs);
  for (Int k = 0; k < depth; k++) {
    for (Int o = 0; o < c->outputs; o += LANES) {
      Int panel = o / PANEL;
      const real *at = c->panels + depth * panel * PANEL + k * panel_width(c->outputs, panel) + o % PANEL;
      Vector sum = VECTOR_AT(at);
      for (Int part = 1; part < c->parts; part++) sum += VECTOR_AT(at + part * size);
      store(gradient + k * c->outputs + o, c->outputs - o, sum);
    }
  }
}

// x, dy -> the kernel's gradient
static bool conv_weights(const Call *call) {
  Convolution c = described(call, operand(call, 0), result(call, 0), operand(call, 1));
  Int size = panels_size(depth_of(&c), c.outputs);
  c.parts = least(least(PARTS, blocks_of(rows_of(&c))), divided_up(PARTS_NUMBERS, size));
  c.panels = allocate(c.parts * size);
  bool done = c.panels && run(call, weights_task, &c, c.parts * divided_up(c.outputs, PANEL), SCRATCH);
  if (done) add_parts(&c, result(call, 0)->data);
  free(c.panels);
  return done;
}
