// A 2-D convolution in NHWC/HWIO and its two gradients, block by block in a core's cache.
//
// Each of the three gathers a block of patches or tiles from the images, multiplies it by a panel of the kernel or of
// dy, and writes or adds the result. Their settings are the two strides, the padding above and to the left, and
// whether to take tiles.

#pragma once

#include "patches.h"
#include "tiles.h"

enum {
  PARTS = 16,               // sums over parts of the batch, for the kernel's gradient, at most
  PARTS_NUMBERS = 1 << 17,  // and their total size, unless one sum is larger
};

INLINE Int scratch_of(const Convolution *c) { return c->tile > 1 ? TILES_SCRATCH : PATCHES_SCRATCH; }

static Convolution described(const Call *call, const XLA_FFI_Buffer *x, const XLA_FFI_Buffer *kernel,
                             const XLA_FFI_Buffer *y) {
  const int32_t *s = settings(call);
  return (Convolution){
      .images = x->dims[0],
      .height = x->dims[1],
      .width = x->dims[2],
      .inputs = x->dims[3],
      .high = y->dims[1],
      .wide = y->dims[2],
      .outputs = y->dims[3],
      .taps_down = kernel->dims[0],
      .taps_across = kernel->dims[1],
      .down = s[0],
      .across = s[1],
      .top = s[2],
      .left = s[3],
      .tile = s[4] ? SIDE + 1 - kernel->dims[0] : 1,
      .x = x->data,
      .y = y->data,
  };
}

// Packs a kernel into the panels of `c`, and runs tasks that read them.
static bool run_with_kernel(const Call *call, Convolution c, Packing kernel, Task *task, Int tasks) {
  c.panels = kernel.panels = allocate(panels_size(kernel.count * kernel.rows, kernel.columns));
  bool done = c.panels && run(call, pack_panel, &kernel, divided_up(kernel.columns, PANEL), 0) &&
              run(call, task, &c, tasks, scratch_of(&c));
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
  Matrix kernel = {operand(call, 1)->data, c.outputs, 1};
  return run_forward(call, c, (Packing){.first = kernel, .count = 1, .rows = depth_of(&c), .columns = c.outputs});
}

// dy, kernel -> dx
static bool conv_input(const Call *call) {
  Convolution c = described(call, result(call, 0), operand(call, 1), operand(call, 0));
  const real *kernel = operand(call, 1)->data;
  if (c.tile == 1) {
    Packing transposed = {.first = {kernel, 1, c.outputs}, .count = 1, .rows = c.outputs, .columns = depth_of(&c)};
    return run_with_kernel(call, c, transposed, input_by_patches, divided_up(c.images, images_of_task(&c)));
  }
  // With strides of 1 it is a convolution of dy, by the taps in reverse order and each transposed.
  Int taps = c.taps_down * c.taps_across, tap = c.inputs * c.outputs;
  Convolution back = described(call, operand(call, 0), operand(call, 1), result(call, 0));
  back.top = c.taps_down - 1 - c.top;
  back.left = c.taps_across - 1 - c.left;
  Matrix last_tap = {kernel + (taps - 1) * tap, 1, c.outputs};
  Packing turned = {.first = last_tap, .count = taps, .step = -tap, .rows = c.outputs, .columns = c.inputs};
  return run_forward(call, back, turned);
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
  bool done = c.panels && run(call, weights_task, &c, c.parts * divided_up(c.outputs, PANEL), scratch_of(&c));
  if (done) add_parts(&c, result(call, 0)->data);
  free(c.panels);
  return done;
}
