// A block of any convolution as a matrix product with patches: a row holds the h w I inputs of one output pixel.

#pragma once

#include "blocks.h"

enum {
  SPAN = 96,                                      // entries of a patch that are gathered at once
  PATCHES_SCRATCH = LAST_BLOCK * (SPAN + PANEL),  // numbers that a task needs
};

// Copies the entries from `first` to `end` of patches out of the images into rows of `width`, or adds them back.
OUT_OF_LINE void move_patches(const Convolution *c, const Place *places, Int count, Int first, Int end, real *patches,
                              Int width, bool back) {
  Int line = c->taps_across * c->inputs, image_line = c->width * c->inputs;
  if (!back) memset(patches, 0, count * width * sizeof(real));
  for (Int tap = first / line; tap * line < end; tap++) {
    for (Int n = 0; n < count; n++) {
      Int row = places[n].row * c->down - c->top + tap, start = (places[n].column * c->across - c->left) * c->inputs;
      Int low = most(most(first - tap * line, 0), -start),
          high = least(least(end - tap * line, line), image_line - start);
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
