// A 2-D convolution with strides of 1 and its kernel's gradient by Winograd's tiles, block by block in a core's cache.
//
// Both transform a block of tiles, multiply it by a panel of the kernel or of dy, and transform the result back. The
// gradient of the input is a convolution too, whose kernel has other strides.

#pragma once

#include "contract.h"
#include "tiles.h"

enum {
  PARTS = 16,                   // sums over parts of the batch, for the kernel's gradient, at most
  TILE_PARTS_NUMBERS = 1 << 17,  // and their total size, unless one sum is larger
};

static Images next_images(Reader *r) {
  Images images = {.at = next_array(r)};
  images.height = next(r), images.width = next(r), images.channels = next(r);
  images.image = next(r), images.row = next(r), images.pixel = next(r);
  return images;
}

static Convolution next_convolution(Reader *r) {
  Convolution c = {0};
  c.x = next_images(r), c.y = next_images(r);
  c.images = next(r), c.taps = next(r), c.top = next(r), c.left = next(r);
  c.tile = SIDE + 1 - c.taps;
  c.kernel = next_array(r);
  c.depth = next_axes(r), c.columns = next_axes(r);
  return c;
}

static void pack_task(const void *job, Int panel, real *scratch) {
  const Convolution *c = job;
  Int width = panel_width(c, panel), down[DEPTH], across[PANEL];
  find_offsets(c->columns, B, panel * PANEL, width, across);
  for (Int first = 0; first < c->depth.size; first += DEPTH) {
    Int depth = least(DEPTH, c->depth.size - first);
    find_offsets(c->depth, B, first, depth, down);
    pack_as(width, c->kernel, down, depth, across, width, panel_at(c, 0, panel) + first * width);
  }
}

static void forward_task(const void *job, Int task, real *scratch) {
  const Convolution *c = job;
  Place places[LAST_BLOCK];
  Int count = find_block(c, task % blocks_of(c), places);
  forward_by_tiles(c, places, count, task / blocks_of(c), scratch);
}

// x, kernel -> y
static bool winograd(Reader *r) {
  Convolution c = next_convolution(r);
  c.panels = allocate(c.depth.size * c.y.channels);
  bool done = c.panels && run(r->call, pack_task, &c, panels_of(&c), 0) &&
              run(r->call, forward_task, &c, blocks_of(&c) * panels_of(&c), TILES_SCRATCH);
  free(c.panels);
  return done;
}

static void weights_task(const void *job, Int task, real *scratch) {
  const Convolution *c = job;
  Int part = task % c->parts, panel = task / c->parts;
  Range blocks = part_of(blocks_of(c), 1, part, c->parts);
  for (Int i = 0; i < blocks.count; i++) {
    Place places[LAST_BLOCK];
    Int count = find_block(c, blocks.first + i, places);
    weights_by_tiles(c, places, count, panel, panel_at(c, part, panel), i > 0, scratch);
  }
}

// Adds up the panels of all parts, in their order, to the kernel's gradient, whose columns are contiguous.
static void add_up_panels(const Convolution *c) {
  for (Int k = 0; k < c->depth.size; k++) {
    real *row = c->kernel + offset_of(c->depth, B, k);
    for (Int o = 0; o < c->y.channels; o += LANES) {
      Int panel = o / PANEL, at = k * panel_width(c, panel) + o % PANEL;
      Vector sum = {0};
      for (Int part = 0; part < c->parts; part++) sum += VECTOR_AT(panel_at(c, part, panel) + at);
      VECTOR_AT(row + o) = sum;
    }
  }
}

// x, dy -> the kernel's gradient
static bool winograd_weights(Reader *r) {
  Convolution c = next_convolution(r);
  Int size = c.depth.size * c.y.channels;
  c.parts = least(least(PARTS, blocks_of(&c)), divided_up(TILE_PARTS_NUMBERS, size));
  c.panels = allocate(c.parts * size);
  bool done = c.panels && run(r->call, weights_task, &c, c.parts * panels_of(&c), TILES_SCRATCH);
  if (done) add_up_panels(&c);
  free(c.panels);
  return done;
}
