// A convolution, and the blocks in which Winograd's algorithm takes it: panels of its kernel, and tiles of its outputs.
//
// Notation: B images of H x W pixels and I channels, H' x W' after the convolution; kernels of r x r to O channels. A
// panel is up to PANEL columns of the kernel as a matrix [r r I, O], stored row by row. LANES divides I and O.

#pragma once

#include "job.h"

enum {
  PANEL = 64,
  BLOCK = 48,                  // tiles of a task
  LAST_BLOCK = BLOCK * 3 / 2,  // the last task also takes a remainder of less than half a block
};

// Images whose channels are contiguous.
typedef struct {
  real *at;
  Int height, width, channels;
  Int image, row, pixel;  // strides
} Images;

typedef struct {
  Images x, y;          // [B, H, W, I] and [B, H', W', O], or their gradients
  Int images, taps;     // B, r
  Int top, left;        // padding before the first pixel
  Int tile;             // outputs along the side of a tile
  real *kernel;         // or its gradient
  Axes depth, columns;  // of the kernel, with their strides as the array B
  real *panels;         // of the kernel, or of its gradient
  Int parts;            // of the batch, each with panels of its own for the kernel's gradient
} Convolution;

INLINE Int panels_of(const Convolution *c) { return divided_up(c->y.channels, PANEL); }
INLINE Int panel_width(const Convolution *c, Int panel) { return least(PANEL, c->y.channels - panel * PANEL); }

INLINE real *panel_at(const Convolution *c, Int part, Int panel) {
  return c->panels + c->depth.size * (part * c->y.channels + panel * PANEL);
}

typedef struct {
  Int image, row, column;  // of a tile's first output pixel
} Place;

INLINE Int tiles_of(const Convolution *c) {
  return c->images * divided_up(c->y.height, c->tile) * divided_up(c->y.width, c->tile);
}

INLINE Int blocks_of(const Convolution *c) { return most(1, (tiles_of(c) + BLOCK / 2) / BLOCK); }

// Finds the places of a block's tiles, and returns their number.
static Int find_block(const Convolution *c, Int block, Place *places) {
  Int down = divided_up(c->y.height, c->tile), across = divided_up(c->y.width, c->tile), first = block * BLOCK;
  Int count = block + 1 < blocks_of(c) ? BLOCK : tiles_of(c) - first;
  Place at = {first / across / down, first / across % down * c->tile, first % across * c->tile};
  for (Int n = 0; n < count; n++) {
    places[n] = at;
    if ((at.column += c->tile) < c->y.width) continue;
    at.column = 0;
    if ((at.row += c->tile) < c->y.height) continue;
    at.row = 0;
    at.image++;
  }
  return count;
}
