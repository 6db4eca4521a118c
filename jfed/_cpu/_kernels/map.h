// A map: elementwise operations and reductions of strided arrays, fused into one pass over memory.
//
// The job's axes are cut into blocks that span three of them. For each block the inputs are gathered into registers,
// which are short arrays in the cache, the instructions run, and the outputs are written or accumulated. Reduced axes
// come last, so that all blocks of a `unit` add to the same outputs.
//
// Two kinds of streams need no such array. A dense one lies in memory as in a register. A uniform one has one number
// for a whole block, as the mean of a LayerNorm has for a row, so its register is one chunk that does not move on.

#pragma once

#include "instructions.h"
#include "job.h"

enum {
  MOST_AXES = 32,
  MOST_REGISTERS = 256,
  TASK_NUMBERS = 1 << 18,
  RUN_TERMS = 32,   // are accumulated in `real`; their sums are added in double, so that rounding stays small
  FEW_LANES = 2,    // are moved or combined one by one
  MAP_PARTS = 16,   // of a long reduction, at most
};

enum { READ, WRITE, SUM, LARGEST, SMALLEST };

// An input or output. Its number is that of its register.
typedef struct {
  char *at;
  Int role, is_bool;
  const Int *stride;
  Int step;  // from a block to the next along the fastest axis
} Stream;

typedef struct {
  Int rank, kept;            // the number of axes, and of those that are not reduced
  const Int *size, *tile;    // of each axis, and of a block along it
  const Int *spanned;        // the three axes of a block
  Int length, pitch;         // of a full block, and from one register to the next
  Int fastest;               // the last axis that has several blocks
  Int dense, moving, streams;  // the dense streams come first, and the uniform ones after all that move
  Int constants, registers;
  Stream stream[MOST_REGISTERS];
  const Int *constant;  // the bits of each; their registers follow those of the streams
  const Instruction *program;
  Int units, blocks, parts, units_of_task;  // a unit has `blocks`, and is cut into `parts`
  Int run;                                  // blocks whose terms a register accumulates
  Int outputs;                              // of a reduction
  double *totals[MOST_REGISTERS];           // [parts, outputs] for each reduction
} Map;

// A block of one stream in memory.
typedef struct {
  Int size[3], stride[3];
} Block;

#define FOR_ROWS(block, offset)         \
  for (Int i = 0; i < block.size[0]; i++) \
    for (Int j = 0, offset = i * block.stride[0]; j < block.size[1]; j++, offset += block.stride[1])

// Copies a block whose middle axis is contiguous to a register, by squares as far as they fit.
OUT_OF_LINE void gather_transposed(const real *from, Block block, real *to) {
  Int rows = block.size[1], n = block.size[2], step = block.stride[2], across[] = {0, step, 2 * step, 3 * step};
  for (Int i = 0; i < block.size[0]; i++, from += block.stride[0], to += rows * n) {
    for (Int k = 0; k < n; k += 4) {
      for (Int at = k; at < k + 4; at++) {  // the next block follows along one axis or the other
        FETCH(from, (at + 2 * LINE) * step * sizeof(real));
        FETCH(from, (at * step + rows) * sizeof(real));
      }
      Int j = 0;
      for (; k + 4 <= n && j + 4 <= rows; j += 4) transpose_square(from + k * step + j, across, to + j * n + k, n);
      for (; j < rows; j++) {
        for (Int at = k; at < least(k + 4, n); at++) to[j * n + at] = from[at * step + j];
      }
    }
  }
}

INLINE Vector from_bools(const char *from) {
  Bits words;
#if defined(__AVX2__) && !FOR_TYPE(IS_, REAL)  // compilers would widen them one by one
  __asm__("vpmovzxbd %1, %0" : "=v"(words) : "m"(*(const char(*)[LANES])from));
#else
  BY_LANE(words, from[i]);
#endif
  return only(words != 0, all(1));
}

// Copies a block to a register, and may write up to a vector past its end.
OUT_OF_LINE void gather(const char *from, bool is_bool, Block block, real *to) {
  Int n = block.size[2], step = block.stride[2];
  Int ahead = block.size[1] * block.stride[1];  // where the next block probably is
  if (step > 1 && block.stride[1] == 1 && !is_bool) return gather_transposed((const real *)from, block, to);
  FOR_ROWS(block, offset) {
    const real *row = (const real *)from + (is_bool ? 0 : offset);
    Int k = 0;
    if (step == 0) {
      Vector same = all(is_bool ? from[offset] : *row);
      for (; k < n; k += LANES) VECTOR_AT(to + k) = same;
    } else if (step == 1 && is_bool) {
      for (; k + LANES <= n; k += LANES) VECTOR_AT(to + k) = from_bools(from + offset + k);
    } else if (step == 1) {
      for (Int line = 0; line < n; line += LINE) FETCH(row + line, ahead * sizeof(real));
      for (; k + LANES <= n; k += LANES) VECTOR_AT(to + k) = VECTOR_AT(row + k);
      if (k + FEW_LANES < n) VECTOR_AT(to + k) = load(row + k, n - k), k = n;
    }
    for (; !is_bool && k < n; k++) to[k] = row[k * step];
    for (; k < n; k++) to[k] = from[offset + k * step];
    to += n;
  }
}

OUT_OF_LINE void scatter(const real *from, bool is_bool, Block block, char *to) {
  Int n = block.size[2], step = block.stride[2];
  FOR_ROWS(block, offset) {
    real *row = (real *)to + (is_bool ? 0 : offset);
    Int k = 0;
    for (Int line = 0; !is_bool && step == 1 && line < n; line += LINE) FETCH(row + line, n * sizeof(real));
    for (; !is_bool && step == 1 && k + LANES <= n; k += LANES) VECTOR_AT(row + k) = VECTOR_AT(from + k);
    if (!is_bool && step == 1 && k + FEW_LANES < n) store(row + k, n - k, VECTOR_AT(from + k)), k = n;
    for (; !is_bool && k < n; k++) row[k * step] = from[k];
    for (; k < n; k++) to[offset + k * step] = from[k] != 0;
    from += n;
  }
}

// Reductions.

typedef double Doubles __attribute__((vector_size(LANES * sizeof(double)), aligned(sizeof(double)), may_alias));

INLINE real identity_of(Int role) { return role == SUM ? 0 : role == LARGEST ? -INFINITY : INFINITY; }

INLINE Vector combined(Int role, Vector x, Vector y) {
  if (role == SUM) return x + y;
  return role == LARGEST ? larger(x, y) : smaller(x, y);
}

INLINE double combined_number(Int role, double x, double y) {
  return role == SUM ? x + y : x != x || (role == LARGEST ? x > y : x < y) ? x : y;
}

INLINE real combined_lanes(Int role, Vector x) {
  return role == SUM ? sum_of_lanes(x) : role == LARGEST ? largest_of_lanes(x) : -largest_of_lanes(-x);
}

// Combines the numbers of a register with the totals at their places; a reduced axis has the stride 0.
INLINE void fold_as(Int role, const real *from, Block block, double *totals) {
  Int n = block.size[2], step = block.stride[2];
  FOR_ROWS(block, offset) {
    Int k = 0;
    if (step == 0 && n > FEW_LANES) {
      Vector lanes = all(identity_of(role));
      for (; k < n; k += LANES) lanes = combined(role, lanes, load_or(identity_of(role), from + k, n - k));
      totals[offset] = combined_number(role, totals[offset], combined_lanes(role, lanes));
    }
    for (; role == SUM && step == 1 && k + LANES <= n; k += LANES) {
      *(Doubles *)(totals + offset + k) += __builtin_convertvector(VECTOR_AT(from + k), Doubles);
    }
    for (; k < n; k++) totals[offset + k * step] = combined_number(role, totals[offset + k * step], from[k]);
    from += n;
  }
}

OUT_OF_LINE void fold(Int role, const real *from, Block block, double *totals) {
  if (role == SUM) fold_as(SUM, from, block, totals);
  if (role == LARGEST) fold_as(LARGEST, from, block, totals);
  if (role == SMALLEST) fold_as(SMALLEST, from, block, totals);
}

// Combines the chunk of a uniform stream with its total.
INLINE double folded_chunk(Int role, const real *chunk, double total) {
  Vector half[2] = {VECTOR_AT(chunk), VECTOR_AT(chunk + LANES)};
  UNROLLED for (int i = 2; i < HELD; i++) half[i % 2] = combined(role, half[i % 2], VECTOR_AT(chunk + i * LANES));
  return combined_number(role, total, combined_lanes(role, combined(role, half[0], half[1])));
}

INLINE void fill_chunk(real value, real *to) {
  UNROLLED for (int k = 0; k < CHUNK; k += LANES) VECTOR_AT(to + k) = all(value);
}

OUT_OF_LINE void fill(real value, Int n, real *to) {
  for (Int k = 0; k < n; k += LANES) VECTOR_AT(to + k) = all(value);
}

// The pass.

// What a task holds: its current block, and its registers.
typedef struct {
  Int at[MOST_AXES], size[3], length;  // the block's place along each axis, and its sizes
  Int offset[MOST_REGISTERS];          // of the block in each stream
  Int gathered[MOST_REGISTERS];        // the offset of the full block in each register, which a broadcast reads again
  real *registers[MOST_REGISTERS];     // at the current chunk
  real *chunks, *blocks;               // memory: a chunk for each register, and a block for each stream
} Cursor;

static const Int NOWHERE = INT64_MIN;

// Finds the sizes and offsets of the block at the cursor's place.
OUT_OF_LINE void locate(const Map *m, Cursor *c) {
  for (int i = 0; i < 3; i++) {
    Int axis = m->spanned[i];
    c->size[i] = least(m->tile[axis], m->size[axis] - c->at[axis]);
  }
  c->length = c->size[0] * c->size[1] * c->size[2];
  for (Int i = 0; i < m->streams; i++) {
    Int offset = 0;
    for (Int axis = 0; axis < m->rank; axis++) offset += c->at[axis] * m->stream[i].stride[axis];
    c->offset[i] = offset;
  }
}

static void move_to(const Map *m, Int block, Cursor *c) {
  for (Int axis = m->rank - 1; axis >= 0; axis--) {
    Int count = divided_up(m->size[axis], m->tile[axis]);
    c->at[axis] = block % count * m->tile[axis];
    block /= count;
  }
  locate(m, c);
}

INLINE void move_on(const Map *m, Cursor *c) {
  Int axis = m->fastest;
  if (c->at[axis] + 2 * m->tile[axis] <= m->size[axis]) {  // the next block has the same sizes
    c->at[axis] += m->tile[axis];
    for (Int i = 0, n = m->streams; i < n; i++) c->offset[i] += m->stream[i].step;
    return;
  }
  for (; axis >= 0 && (c->at[axis] += m->tile[axis]) >= m->size[axis]; axis--) c->at[axis] = 0;
  locate(m, c);
}

INLINE char *address_in(const Stream *s, Int offset) { return s->at + offset * (s->is_bool ? 1 : (Int)sizeof(real)); }

// The current block of a stream; with `whole`, reduced axes have the length of a full block.
INLINE Block block_in(const Map *m, const Cursor *c, const Stream *s, bool whole) {
  Block block;
  UNROLLED for (int i = 0; i < 3; i++) {
    Int axis = m->spanned[i];
    block.size[i] = whole && axis >= m->kept ? m->tile[axis] : c->size[i];
    block.stride[i] = s->stride[axis];
  }
  return block;
}

// Runs the program on the last n numbers of a block, which are fewer than a chunk.
static void map_rest(const Map *m, Cursor *c, Int n) {
  real *rest[MOST_REGISTERS];
  for (Int i = 0; i < m->streams; i++) {
    rest[i] = c->registers[i];
    c->registers[i] = memcpy(c->chunks + i * CHUNK, rest[i], n * sizeof(real));
  }
  execute(m->program, c->registers, 0, 0, 1);
  for (Int i = 0; i < m->streams; i++) {
    if (m->stream[i].role != READ) memcpy(rest[i], c->registers[i], n * sizeof(real));
  }
}

// Brings the current block into the registers. That of a reduction accumulates a run of blocks.
INLINE void open_block(const Map *m, Cursor *c, bool starts_run) {
  bool is_full = c->length == m->length;  // a short block may have shorter rows
  Int i = 0, dense = m->dense, moving = m->moving, streams = m->streams;
  for (; i < dense; i++) c->registers[i] = (real *)m->stream[i].at + c->offset[i];
  for (; i < moving; i++) {
    const Stream *s = m->stream + i;
    c->registers[i] = c->blocks + i * m->pitch;
    if (s->role >= SUM && starts_run) fill(identity_of(s->role), m->length, c->registers[i]);
    if (s->role != READ || (is_full && c->gathered[i] == c->offset[i])) continue;
    gather(address_in(s, c->offset[i]), s->is_bool, block_in(m, c, s, false), c->registers[i]);
    c->gathered[i] = is_full ? c->offset[i] : NOWHERE;
  }
  for (; i < streams; i++) {
    const Stream *s = m->stream + i;
    real *chunk = c->registers[i] = c->blocks + i * m->pitch;
    if (s->role == READ) fill_chunk(s->is_bool ? s->at[c->offset[i]] : ((real *)s->at)[c->offset[i]], chunk);
    if (s->role != READ && starts_run) fill_chunk(identity_of(s->role), chunk);
  }
}

// Writes the outputs of the current block that are not dense.
INLINE void close_block(const Map *m, Cursor *c, Int part, bool ends_run) {
  for (Int i = m->dense, streams = m->streams; i < streams; i++) {
    const Stream *s = m->stream + i;
    const real *values = c->blocks + i * m->pitch;
    if (s->role == WRITE) scatter(values, s->is_bool, block_in(m, c, s, false), address_in(s, c->offset[i]));
    if (s->role < SUM || !ends_run) continue;
    double *total = m->totals[i] + part * m->outputs + c->offset[i];
    if (i < m->moving) {
      fold(s->role, values, block_in(m, c, s, true), total);
    } else {
      *total = s->role == SUM ? folded_chunk(SUM, values, *total) : folded_chunk(s->role, values, *total);
    }
  }
}

static void map_task(const void *job, Int task, real *scratch) {
  const Map *m = job;
  Cursor c;
  c.chunks = scratch, c.blocks = scratch + m->registers * CHUNK;
  for (Int i = 0; i < m->registers; i++) {
    c.registers[i] = c.chunks + i * CHUNK, c.gathered[i] = NOWHERE;
    real constant = 0;  // also in the lanes past a short block, which instructions compute and nothing reads
    if (i >= m->streams && i < m->streams + m->constants) memcpy(&constant, m->constant + i - m->streams, sizeof(real));
    fill_chunk(constant, c.registers[i]);
  }
  Int part = task % m->parts, unit = task / m->parts * m->units_of_task;
  Int first = m->blocks * part / m->parts, count = m->blocks * (part + 1) / m->parts - first;
  move_to(m, unit * m->blocks + first, &c);
  for (Int end = least(m->units, unit + m->units_of_task); unit < end; unit++) {
    for (Int block = 0, of_run = 0; block < count; block++, move_on(m, &c)) {
      open_block(m, &c, of_run == 0);
      execute(m->program, c.registers, m->moving, m->dense, c.length / CHUNK);
      if (c.length % CHUNK) map_rest(m, &c, c.length % CHUNK);
      if (++of_run == m->run || block + 1 == count) of_run = 0;
      close_block(m, &c, part, of_run == 0);
    }
  }
}

static void read_map(Reader *r, Map *m) {
  m->rank = next(r), m->kept = next(r);
  m->size = several(r, m->rank), m->tile = several(r, m->rank), m->spanned = several(r, 3);
  m->streams = next(r), m->dense = next(r), m->moving = next(r), m->constants = next(r), m->registers = next(r);
  for (m->fastest = m->rank - 1; m->fastest && m->tile[m->fastest] >= m->size[m->fastest];) m->fastest--;
  for (Stream *s = m->stream; s < m->stream + m->streams; s++) {
    s->at = next_array(r);
    s->role = next(r), s->is_bool = next(r);
    s->stride = several(r, m->rank);
    s->step = s->stride[m->fastest] * m->tile[m->fastest];
  }
  m->constant = several(r, m->constants);
  Int instructions = next(r);
  m->program = (const Instruction *)several(r, 3 * instructions);
  m->length = m->units = m->blocks = m->outputs = 1;
  for (Int axis = 0; axis < m->rank; axis++) {
    *(axis < m->kept ? &m->units : &m->blocks) *= divided_up(m->size[axis], m->tile[axis]);
    m->outputs *= axis < m->kept ? m->size[axis] : 1;
    m->length *= m->tile[axis];
  }
  m->pitch = rounded_up(most(m->length, CHUNK), LINE) + LINE;
  bool sums_in_a_chunk = m->moving < m->streams && m->stream[m->streams - 1].role >= SUM;  // outputs follow inputs
  m->run = sums_in_a_chunk ? divided_up(RUN_TERMS, divided_up(m->length, CHUNK)) : RUN_TERMS;
  Int task_blocks = TASK_NUMBERS / m->pitch;
  m->parts = most(1, least(MAP_PARTS / m->units, m->blocks / task_blocks));
  m->units_of_task = most(1, task_blocks / m->blocks);
}

// Combines the totals of all parts, in their order, to the outputs of a reduction.
static void write_totals(const Map *m, const Stream *s, const double *totals) {
  for (Int k = 0; k < m->outputs; k++) {
    double total = totals[k];
    for (Int part = 1; part < m->parts; part++) total = combined_number(s->role, total, totals[part * m->outputs + k]);
    if (s->is_bool) s->at[k] = total != 0;
    if (!s->is_bool) ((real *)s->at)[k] = total;
  }
}

static bool map(Reader *r) {
  Map m;
  read_map(r, &m);
  bool done = true;
  for (Int i = 0; i < m.streams; i++) {
    if (m.stream[i].role < SUM) continue;
    done &= (m.totals[i] = malloc(m.parts * m.outputs * sizeof(double))) != NULL;
    for (Int k = 0; done && k < m.parts * m.outputs; k++) m.totals[i][k] = identity_of(m.stream[i].role);
  }
  Int tasks = m.parts * divided_up(m.units, m.units_of_task);
  done = done && run(r->call, map_task, &m, tasks, m.registers * CHUNK + m.streams * m.pitch);
  for (Int i = 0; i < m.streams; i++) {
    if (m.stream[i].role < SUM) continue;
    if (done) write_totals(&m, m.stream + i, m.totals[i]);
    free(m.totals[i]);
  }
  return done;
}
