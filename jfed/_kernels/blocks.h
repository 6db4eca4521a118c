// A convolution, and the blocks in which the kernels take it: panels of its kernel, and rows of its outputs.
//
// Notation: B images of H x W pixels and I channels, H' x W' after the convolution; kernels of h x w to O channels. A
// panel is up to PANEL columns of a matrix, stored row by row and filled up with zeros to whole vectors.

#pragma once

#include "product.h"
#include "runtime.h"

enum {
  PANEL = 64,
  BLOCK = 48,                  // rows of a task
  LAST_BLOCK = BLOCK * 3 / 2,  // the last task also takes a remainder of less than half a block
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
      for (Int j = 0; j < columns; j += LANES)
        VECTOR_AT(panel + i * width + j) = load(from.at + i * from.row + j, columns - j);
    }
    return;
  }
  if (width > columns) memset(panel, 0, rows * width * sizeof(real));
  for (Int first = 0; first < columns; first += 8) {  // few columns at a time, whose lines stay in the cache
    for (Int i = 0; i < rows; i++) {
      for (Int j = first; j < least(first + 8, columns); j++)
        panel[i * width + j] = from.at[i * from.row + j * from.column];
    }
  }
}

// Matrices of one shape, `step` numbers apart, that are packed one below the other.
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

INLINE Int rows_of(const Convolution *c) {
  return c->images * divided_up(c->high, c->tile) * divided_up(c->wide, c->tile);
}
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
