"""Plants faults in jfed, one at a time in a copy, and shows which of them the tests find.

    python tests/faults.py               # all, two at a time: about ten minutes
    python tests/faults.py gossip mesh   # those whose name or file contains one of the words

Run it before and after you make tests shorter: no fault that they found may be missed afterwards.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]


class Fault(NamedTuple):
    """One wrong line."""

    name: str
    file: str  # below the root
    right: str  # occurs once in the file
    wrong: str
    tests: str  # the files that find it


FAULTS = [
    Fault(
        "rows that fill a short batch count",
        "jfed/local/gradients.py",
        "return jnp.sum(jnp.where(real, values, 0.0), dtype=float), jnp.sum(count, dtype=float)",
        "return jnp.sum(values, dtype=float), jnp.sum(count, dtype=float)",
        "tests/test_local.py",
    ),
    Fault(
        "released: lowered counts only what traced counts",
        "jfed/analysis/count.py",
        "return _added(n, _stablehlo.sends(n, module))",
        "raise ValueError",
        "tests/analysis/test_count.py",
    ),
    Fault(
        "released: cohorts of different samplers cannot be joined",
        "jfed/core.py",
        'return ("", "", False) if self.by_sampler else (self.why, self.cure, self.by_examples)',
        "return self.why, self.cure, self.by_examples",
        "tests/privacy/test_combinations.py",
    ),
    Fault(
        "released: a run claims an epsilon under a wrapper that compares clients",
        "jfed/algorithms/_stages.py",
        'jnp.zeros_like(metrics["noise"])',
        'metrics["noise"]',
        "tests/privacy/test_combinations.py",
    ),
    Fault(
        "released: the mean that a head returns is divided once more",
        "jfed/parallel/mesh/_placement.py",
        "return jax.vmap(alone)((h, batch))",
        "return losses",
        "tests/parallel/test_apart.py",
    ),
    Fault(
        "released: prices in a title are a formula",
        "jfed/plot/_canvas.py",
        "like_prices = inside != inside.strip() or after[:1].isdigit()",
        "like_prices = False",
        "tests/test_texts.py",
    ),
    Fault(
        "released: the archive of Keras is not looked for",
        "jfed/data/sets.py",
        "places += [keras / known.folder, archive, hugging_face]",
        "places += [keras / known.folder, hugging_face]",
        "tests/data/test_sets.py",
    ),
    Fault(
        "released: all clients of Mime draw the server's noise",
        "jfed/algorithms/mime.py",
        "next(own) if _keys.is_key(x) else x",
        "x",
        "tests/test_keys.py",
    ),
    Fault(
        "all local steps draw with one key",
        "jfed/local/training.py",
        "key = jax.random.fold_in(_keys.of_client(shared, client), t)\n",
        "key = _keys.of_client(shared, client)\n",
        "tests/test_local.py",
    ),
    Fault(
        "an empty slot of a device weighs like a client",
        "jfed/clients/sharded.py",
        "jnp.where(place < count, assigned.weight, 0.0)",
        "assigned.weight",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "a lane that is done forgets the sum before it",
        "jfed/clients/lanes.py",
        "added = jax.tree.map(jnp.add, added, tree.total(client_added))",
        "added = tree.total(client_added)",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "a run taken up again draws the keys of its first rounds",
        "jfed/run/rounds.py",
        "jax.lax.scan(stretch, state, start + jnp.arange(0, rounds, every))",
        "jax.lax.scan(stretch, state, jnp.arange(0, rounds, every))",
        "tests/run/test_rounds.py",
    ),
    Fault(
        "the second core trains the first core's clients",
        "jfed/_cores/plan.py",
        "submit(program, np.int32(i), *values)",
        "submit(program, np.int32(0), *values)",
        "tests/test_cores.py",
    ),
    Fault(
        "scaffold: c moves by the cohort's mean, not by |S| / N of it",
        "jfed/algorithms/scaffold.py",
        "share = reports.astype(float) / num_clients",
        "share = reports.astype(float) / reports",
        "tests/algorithms/test_papers.py",
    ),
    Fault(
        "asynchronous: the clock of clients in flight stands still between steps of the server",
        "jfed/algorithms/fedbuff.py",
        "places=places._replace(due=places.due - elapsed),",
        "places=places,",
        "tests/algorithms/test_fedbuff.py",
    ),
    Fault(
        "compressed_downlink: the change of this round is not counted in the bytes",
        "jfed/algorithms/downlink.py",
        "tree.bytes_of_changes(t + 1 - held,",
        "tree.bytes_of_changes(t - held,",
        "tests/algorithms/test_downlink.py",
    ),
    Fault(
        "krum: one neighbour too many",
        "jfed/aggregate/distances.py",
        "- byzantine - 2, 1)",
        "- byzantine - 1, 1)",
        "tests/aggregate/test_rules.py",
    ),
    Fault(
        "older folders: the page shows the copy of a single seed as a cell",
        "jfed/report/_page_runs.py",
        " for cell in cells if not is_copy(cell)]",
        " for cell in cells]",
        "tests/experiment/test_single_seed.py",
    ),
    Fault(
        "older folders: a resumed seed returns the summary of its experiment",
        "jfed/experiment/_single_seed.py",
        "yield copy.summary",
        "yield run.summary",
        "tests/experiment/test_single_seed.py",
    ),
    Fault(
        "older folders: every seed of a migrated cell has the curve of the first",
        "jfed/experiment/_over_cells_folders.py",
        "x[cell.picked, seed, point]",
        "x[cell.picked, 0, point]",
        "tests/experiment/test_over_cells_folders.py",
    ),
    Fault(
        "older folders: a migration that starts again logs rows twice",
        "jfed/experiment/_over_cells_folders.py",
        "report.rewind(one, 0)",
        "pass",
        "tests/experiment/test_over_cells_folders.py",
    ),
    Fault(
        "older folders: a run resumes with a new option that is not at its default",
        "jfed/experiment/_stored_options.py",
        " if settings[name] == defaults[name]]",
        "]",
        "tests/experiment/test_stored_options.py",
    ),
    Fault(
        "timed: a round waits for clients that are absent",
        "jfed/availability/stragglers.py",
        "jnp.max(jnp.where(present(cohort), seconds, 0.0))",
        "jnp.max(seconds)",
        "tests/test_availability.py",
    ),
    Fault(
        "fedrep: the head trains one epoch too many",
        "jfed/algorithms/partial.py",
        "heads = epoch < head_epochs",
        "heads = epoch <= head_epochs",
        "tests/algorithms/test_papers.py",
    ),
    Fault(
        "gradients of split tokens are not summed",
        "jfed/parallel/mesh/_placement.py",
        'if name in (*BATCH, "sequence", also) and name not in split',
        "if name in (*BATCH, also) and name not in split",
        "tests/parallel/test_sharded.py",
    ),
    Fault(
        "a worker clips by the norm of its own share",
        "jfed/parallel/replicated/zero.py",
        "norm = jnp.sqrt(lax.psum(squares, team.axis_name))",
        "norm = jnp.sqrt(squares)",
        "tests/parallel/test_data.py",
    ),
    Fault(
        "all microbatches draw from one key",
        "jfed/parallel/replicated/data.py",
        "jax.random.fold_in(key, part[1])",
        "jax.random.fold_in(key, 0)",
        "tests/parallel/test_data.py",
    ),
    Fault(
        "an expert takes one token more than it has room for",
        "jfed/parallel/layers/experts.py",
        "places = jnp.where(before < room,",
        "places = jnp.where(before <= room,",
        "tests/parallel/test_experts.py",
    ),
    Fault(
        "a copied value's gradient is not summed",
        "jfed/parallel/layers/conjugate.py",
        "@_backward(lambda g, axis_name: summed(g, axis_name))",
        "@_backward(lambda g, axis_name: g)",
        "tests/parallel/test_tensor.py",
    ),
    Fault(
        "the ring forgets to shrink earlier values when a larger score comes",
        "jfed/parallel/layers/attention.py",
        "now = _Seen(before.sum * shrink[..., None] + values,",
        "now = _Seen(before.sum + values,",
        "tests/parallel/test_attention.py",
    ),
    Fault(
        "a buffer of gradients is never emptied",
        "jfed/parallel/server/_server.py",
        "waiting = jax.tree.map(lambda x: jnp.where(full, 0, x), waiting)",
        "waiting = waiting",
        "tests/parallel/test_asynchronous.py",
    ),
    Fault(
        "a slot of a pipeline's buffers is used again one tick too early",
        "jfed/parallel/pipeline/weights.py",
        "if taken <= begin)",
        "if taken <= begin + 1)",
        "tests/parallel/test_pipeline.py",
    ),
    Fault(
        "a diverged seed keeps its accuracy",
        "jfed/report/_cells.py",
        "return np.where(after_divergence(cell)[:, -curves.shape[1] :], np.nan, curves)",
        "return curves",
        "tests/test_comparison.py",
    ),
    Fault(
        "a seed with too few rounds counts as finished",
        "jfed/report/_cells.py",
        "end >= (rounds or 0) and",
        "end >= 0 and",
        "tests/test_comparison.py",
    ),
    Fault(
        "seeds are aligned on rounds that only some have",
        "jfed/report/_cells.py",
        "if all(t in own or t > end for",
        "if all(t in own for",
        "tests/test_comparison.py",
    ),
    Fault(
        "a setting with one diverged seed can be the best",
        "jfed/report/_numbers.py",
        "~diverged(curves).any(1)",
        "~diverged(curves).all(1)",
        "tests/test_comparison.py",
    ),
    Fault(
        "a declared order is ignored",
        "jfed/report/comparison.py",
        "if metric in self.orders:",
        "if False:",
        "tests/test_comparison.py",
    ),
    Fault(
        "the best evaluation of a falling metric is its highest",
        "jfed/report/comparison.py",
        "is max else -curves",
        "is max else curves",
        "tests/test_comparison.py",
    ),
    Fault(
        "ties at the shown precision are not marked",
        "jfed/report/_tables.py",
        "float(_shown(np.mean(values), decimals))",
        "float(np.mean(values))",
        "tests/test_comparison.py",
    ),
    Fault(
        "Greek letters are not set as formulas",
        "jfed/report/_latex.py",
        'f"${command}$"',
        'f"{command}"',
        "tests/test_comparison.py",
    ),
    Fault(
        "the page finds its own best of a comparison",
        "jfed/report/page.py",
        "value.best if has_table else",
        "value.best if False else",
        "tests/test_comparison.py",
    ),
    Fault(
        "a run that the tracker has lost does not get its rows",
        "jfed/report/_trackers.py",
        "if not tracker.resumed:",
        "if name not in ids:",
        "tests/test_report.py",
    ),
    Fault(
        "by name: FedRep's shared layers get no epoch",
        "jfed/algorithms/partial.py",
        "heads = epoch < head_epochs",
        "heads = epoch <= head_epochs",
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "by name: FedRep keeps the body at the clients",
        "jfed/algorithms/partial.py",
        '{"is_local": declare.THE_HEAD, "head_epochs"',
        '{"is_local": _THE_BODY, "head_epochs"',
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "by name: a method has lost its declaration",
        "jfed/algorithms/fednova.py",
        '@declare.method("FedNova", paper="Wang et al. 2020, arXiv:2007.07481")',
        "",
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "by name: the sketch does not follow its rows",
        "jfed/algorithms/fetchsgd.py",
        "// (3 * rows)",
        "// (3 * _ROWS)",
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "by name: FedBuff is FedAvg without a word",
        "jfed/algorithms/fedbuff.py",
        "if buffer == concurrency and",
        "if buffer > concurrency and",
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "by name: the page of methods has an old usual value",
        "jfed/algorithms/ditto.py",
        '{"strength": 0.1}',
        '{"strength": 1.0}',
        "tests/experiment/test_methods_by_name.py",
    ),
    Fault(
        "messages between chunks of one device take time",
        "jfed/parallel/schedules/table.py",
        "(message if need[1] % p != r else 0)",
        "(message if need[1] != stage else 0)",
        "tests/parallel/test_schedules.py",
    ),
    Fault(
        "convolutions get the sum of the gradients of all turns, not their mean",
        "jfed/parallel/hybrid/training.py",
        "(method.team.count / len(collected))",
        "method.team.count",
        "tests/parallel/test_hybrid.py",
    ),
    Fault(
        "an answer that comes a round late counts in the next",
        "jfed/deploy/processes.py",
        "if line.unanswered and reply() is None:",
        "if False:",
        "tests/deploy/test_processes.py",
    ),
    Fault(
        "the living wait for a worker that was lost",
        "jfed/parallel/server/parameter_server.py",
        "min(self.sent[v] for v in self._members.lines)",
        "min(self.sent)",
        "tests/parallel/test_parameter_server.py",
    ),
    Fault(
        "a device outside the power of two keeps its partial sum",
        "jfed/collectives/butterfly.py",
        "return jnp.where(among(range(m, n), axis_name), came, total)",
        "return jnp.where(among(range(m + 1, n), axis_name), came, total)",
        "tests/collectives/test_common.py",
    ),
    Fault(
        "the second encoding draws what the first has drawn",
        "jfed/compress/_wire.py",
        "key=hop_key(key, 1), round=hop_round(round, 1))",
        "key=hop_key(key, 1), round=hop_round(round, 0))",
        "tests/collectives/test_compressed.py",
    ),
    Fault(
        "CHOCO counts a message that a receiver missed",
        "jfed/gossip/choco.py",
        "q = tree.select(reached, q, tree.zeros(q))",
        "q = tree.select(net.trained, q, tree.zeros(q))",
        "tests/gossip/test_rough.py",
    ),
    Fault(
        "two receivers' masks are drawn from one key",
        "jfed/gossip/masks.py",
        "jax.random.fold_in(jax.random.fold_in(words, receiver), pair)",
        "jax.random.fold_in(jax.random.fold_in(words, 0 * receiver), pair)",
        "tests/gossip/test_masks.py",
    ),
    Fault(
        "a dropped peer's loss counts",
        "jfed/gossip/decentralised.py",
        "trained = tree.select(sound & tree.all_finite(trained), trained, tree.zeros(trained))",
        "trained = tree.select(client.weight != 0, trained, tree.zeros(trained))",
        "tests/gossip/test_common.py",
    ),
    Fault(
        "the last test of a compiled loop's condition is not counted",
        "jfed/analysis/_hlo.py",
        "(send, times * (turns + 1)) for send, times in body(test)",
        "(send, times * turns) for send, times in body(test)",
        "tests/analysis/test_count.py",
    ),
    Fault(
        "padding counts in the metrics",
        "jfed/models/losses.py",
        "jnp.where(left_out, 0.0, hit), (~left_out).astype(jnp.float32)",
        "jnp.where(left_out, 0.0, hit), jnp.ones_like(hit)",
        "tests/models/test_losses.py",
    ),
    Fault(
        "the gradient of a recurrent layer loses the state's own carry",
        "jfed/models/recurrent.py",
        "return (d_before[0] + d_hw @ w_t, *d_before[1:])",
        "return (d_hw @ w_t, *d_before[1:])",
        "tests/models/test_text.py",
    ),
    Fault(
        "the gradient of a convolution pads on the wrong side",
        "jfed/models/_conv_ways.py",
        "return k - 1 - pad[0], n + pad[0] - 1 - (m - 1) * s",
        "return k - 1 - pad[1], n + pad[1] - 1 - (m - 1) * s",
        "tests/models/test_conv.py",
    ),
    Fault(
        "padding rows enter the running statistics of batch normalisation",
        "jfed/models/_flax.py",
        "return rows if given is None else rows & jnp.asarray(given, bool)",
        "return given",
        "tests/models/test_running_statistics.py",
    ),
    Fault(
        "rounding of Dirichlet shares favours the last client",
        "jfed/data/partition.py",
        "total + rng.random()), total)",
        "total), total)",
        "tests/data/test_partition.py",
    ),
    Fault(
        "floats are not counted among the bytes that a client uploads",
        "jfed/data/codecs.py",
        "if integers else x[rows].nbytes",
        "if integers else 0",
        "tests/data/test_codecs.py",
    ),
    Fault(
        "the last row of a client is tested on and trained on",
        "jfed/data/population.py",
        "to_train[shuffled] = place < kept[who]",
        "to_train[shuffled] = place <= kept[who]",
        "tests/data/test_population.py",
    ),
    Fault(
        "all leaves of a tree draw the same noise",
        "jfed/compress/message.py",
        "functools.partial(_noise.uniform, words, stream=count)",
        "functools.partial(_noise.uniform, words, stream=1)",
        "tests/compress/test_quantize.py",
    ),
    Fault(
        "1-bit Adam forgets the second compression error",
        "jfed/compress/one_bit_adam.py",
        "OneBitAdamState(count, mu, nu, worker, server)",
        "OneBitAdamState(count, mu, nu, worker, state.server)",
        "tests/compress/test_one_bit_adam.py",
    ),
    Fault(
        "masks of a client that dropped out are removed with the wrong sign",
        "jfed/privacy/secagg/protocol.py",
        "left.append((key, 1 if other < number else -1))",
        "left.append((key, 1 if other > number else -1))",
        "tests/privacy/test_secagg.py",
    ),
    Fault(
        "an absent client's noise counts",
        "jfed/privacy/discrete.py",
        "jnp.where(client.weight > 0, x + e, 0)",
        "jnp.where(client.weight >= 0, x + e, 0)",
        "tests/privacy/test_noise.py",
    ),
    Fault(
        "codes of rows that only fill a batch reach a party's gradient",
        "jfed/vertical/split.py",
        "jnp.where(real[:, None], received, 0.0), None",
        "jnp.where(real[:, None], received, received), None",
        "tests/vertical/test_split.py",
    ),
    Fault(
        "a party that is not done starts its time anew",
        "jfed/vertical/asynchronous.py",
        "state.due - elapsed)",
        "state.due)",
        "tests/vertical/test_split.py",
    ),
    Fault(
        "a client that is drawn twice bids twice",
        "jfed/incentives/auctions.py",
        "bidding &= first == jnp.arange(first.shape[0])",
        "bidding &= first >= 0",
        "tests/incentives/test_auctions.py",
    ),
    Fault(
        "a round ends one client late",
        "jfed/systems/clock.py",
        "back[jnp.maximum(wanted - 1, 0)]",
        "back[jnp.minimum(wanted, len(back) - 1)]",
        "tests/systems/test_clock.py",
    ),
    Fault(
        "two uploads of one client in a round count once",
        "jfed/ledger.py",
        "        np.add.at(new, ids[here], sent[here].astype(np.int64))",
        "        new[ids[here]] += sent[here].astype(np.int64)",
        "tests/test_ledger.py",
    ),
    Fault(
        "a resumed run keeps a row past its checkpoint",
        "jfed/report/_folder.py",
        'if row["round"] <= round]',
        'if row["round"] <= round + 1]',
        "tests/test_report.py",
    ),
    Fault(
        "a damaged file of a checkpoint is read",
        "jfed/checkpoint.py",
        "        if found.get(name) != digest:",
        "        if name not in found:",
        "tests/test_checkpoint.py",
    ),
    Fault(
        "a target is interpolated from the last value, not from the best so far",
        "jfed/report/_numbers.py",
        "place, max(best, value) if value == value else best",
        "place, value if value == value else best",
        "tests/test_report.py",
    ),
    Fault(
        "the last wave is left out unless it is full",
        "jfed/clients/lanes.py",
        "-(-waiting // at_once)",
        "waiting // at_once",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "all seeds of an experiment get one key",
        "jfed/experiment/script.py",
        "one_seed(run, jax.random.key(seed))",
        "one_seed(run, jax.random.key(0))",
        "tests/test_experiment.py",
    ),
    Fault(
        "a script names an argument that does not exist",
        "experiments/choco.py",
        "gossip.choco_step_size(ring, quality=QUALITY)",
        "gossip.choco_step_size(ring, qualities=QUALITY)",
        "tests/test_calls.py",
    ),
    Fault(
        "clients without examples shift the ids of the others in accuracy_by_client.csv",
        "jfed/experiment/recording.py",
        "for i, value in enumerate(percent) if np.isfinite(value)]",
        "for i, value in enumerate(percent[np.isfinite(percent)])]",
        "tests/test_experiment.py",
    ),
    Fault(
        "the last rows of a convolution are left out",
        "jfed/_kernels/blocks.h",
        "? BLOCK : end - row;",
        "? BLOCK : least(BLOCK, end - row);",
        "tests/test_kernels.py",
    ),
    Fault(
        "overlapping patches overwrite the input's gradient",
        "jfed/_kernels/patches.h",
        "image[k] += patch[k];",
        "image[k] = patch[k];",
        "tests/test_kernels.py",
    ),
    Fault(
        "tiles forget the channels before their last run",
        "jfed/_kernels/tiles.h",
        "first > 0);",
        "false);",
        "tests/test_kernels.py",
    ),
    Fault(
        "the kernel's gradient leaves out a part of the batch",
        "jfed/_kernels/conv.h",
        "for (Int part = 1; part < c->parts; part++)",
        "for (Int part = 2; part < c->parts; part++)",
        "tests/test_kernels.py",
    ),
    Fault(
        "the sums of a norm leave out channels past the last whole vector",
        "jfed/_kernels/sums.h",
        "if (whole == channels) continue;",
        "if (whole > 0) continue;",
        "tests/models/test_norms.py",
    ),
    Fault(
        "a library of other sources is taken from the cache",
        "jfed/_kernels/__init__.py",
        "*sorted(macros.splitlines()), *texts]",
        "*sorted(macros.splitlines())]",
        "tests/test_kernels.py",
    ),
    Fault(
        "an exported program calls a kernel",
        "jfed/_kernels/__init__.py",
        "if module.lowering_parameters.for_export:",
        "if False:",
        "tests/test_kernels.py",
    ),
    Fault(
        "taps that see one pixel count as unused",
        "jfed/models/_conv_ways.py",
        "max(k - n - pad[0], 0)",
        "max(k - n - pad[0] + 1, 0)",
        "tests/test_kernels.py",
    ),
    Fault(
        "what clients share gets the first client's gradient",
        "jfed/models/conv.py",
        "jnp.sum(each, shared, dtype=each.dtype) if shared",
        "each[0] if shared",
        "tests/models/test_conv.py",
    ),
    Fault(
        "the gradient of a norm's mean square lacks a term",
        "jfed/models/_norms.py",
        "product_dot += _sums.bind(x_dot, a)[1]",
        "product_dot += 0 * _sums.bind(x_dot, a)[1]",
        "tests/models/test_norms.py",
    ),
    Fault(
        "padding rows count in a batch norm of images",
        "jfed/models/_norms.py",
        "counted = None if real is None else real[:, None]",
        "counted = None",
        "tests/models/test_norms.py",
    ),
    Fault(
        "a flax BatchNorm moves by its momentum, not by the rest",
        "jfed/models/_flax_norms.py",
        "layer.momentum * a + (1 - layer.momentum) * b",
        "layer.momentum * b + (1 - layer.momentum) * a",
        "tests/models/test_flax_images.py",
    ),
    Fault(
        "a flax module multiplies patches on GPUs",
        "jfed/models/_rewrite.py",
        "precision, False)",
        "precision, True)",
        "tests/models/test_flax_images.py",
    ),
    Fault(
        "a max pool pads with zeros",
        "jfed/models/layers.py",
        "jnp.array(-jnp.inf, x.dtype)",
        "jnp.array(0, x.dtype)",
        "tests/models/test_flax_images.py",
    ),
    Fault(
        "the running variance of a ResNet is the biased one",
        "jfed/models/_units.py",
        "variance * count / jnp.maximum(count - 1, 1)",
        "variance",
        "tests/models/test_pretrained_resnets.py",
    ),
    Fault(
        "a bottleneck has its stride in the first convolution",
        "jfed/models/_residual.py",
        "(1, block.stride, 1) if",
        "(block.stride, 1, 1) if",
        "tests/models/test_pretrained_resnets.py",
    ),
    Fault(
        "a padded shortcut puts all its zeros after the channels",
        "jfed/models/_residual.py",
        "(added, added)",
        "(0, 2 * added)",
        "tests/models/test_convnets.py",
    ),
    Fault(
        "pretrained kernels are read with rows for columns",
        "jfed/models/published/_resnets.py",
        "x.transpose(2, 3, 1, 0)",
        "x.transpose(3, 2, 1, 0)",
        "tests/models/test_pretrained_resnets.py",
    ),
    Fault(
        "a layer whose name begins like the head's belongs to it",
        "jfed/models/interface.py",
        'startswith(f"{_head_of(self).path}/")',
        "startswith(_head_of(self).path)",
        "tests/models/test_heads.py",
    ),
    Fault(
        "classes of image folders are numbered in the order of a set",
        "jfed/data/_folders.py",
        "for number, name in enumerate(sorted(names))}",
        "for number, name in enumerate(names)}",
        "tests/data/test_read_images.py",
    ),
    Fault(
        "a test part of images loses its last clients if they are empty",
        "jfed/data/images.py",
        "for example in examples], minlength=len(listing.clients))",
        "for example in examples])",
        "tests/data/test_read_images.py",
    ),
    Fault(
        "a photo taken upright is turned the wrong way",
        "jfed/data/_pixels.py",
        '6: "ROTATE_270",',
        '6: "ROTATE_90",',
        "tests/data/test_read_images.py",
    ),
    Fault(
        "16-bit images keep their low byte",
        "jfed/data/_pixels.py",
        "(np.asarray(image) >> 8).astype(np.uint8)",
        "np.asarray(image).astype(np.uint8)",
        "tests/data/test_read_images.py",
    ),
    Fault(
        "a Parquet part without labels is the test part",
        "jfed/data/_parquet.py",
        "if any(y is not None for shard in own for y in shard.labels)}",
        "if own}",
        "tests/data/test_parquet_images.py",
    ),
    Fault(
        "PFLlib's images have rows and columns swapped",
        "jfed/data/pfllib.py",
        "x.transpose(0, 2, 3, 1)",
        "x.transpose(0, 3, 2, 1)",
        "tests/data/test_pfllib.py",
    ),
    Fault(
        "SVHN's labels are shifted by one",
        "jfed/data/image_sets.py",
        "y.astype(np.int32) % 10",
        "y.astype(np.int32) - 1",
        "tests/data/test_image_sets.py",
    ),
    Fault(
        "FEMNIST's pixels are rounded down",
        "jfed/data/image_sets.py",
        "np.rint(pixels * 255)",
        "np.floor(pixels * 255)",
        "tests/data/test_image_sets.py",
    ),
    Fault(
        "a client at the mean size gets further classes",
        "jfed/data/_dirichlet.py",
        "np.flatnonzero(size < mean_size)",
        "np.flatnonzero(size < 9 * mean_size)",
        "tests/data/test_dirichlet.py",
    ),
    Fault(
        "the clients of an equal Dirichlet partition fill up one after another",
        "jfed/data/_dirichlet.py",
        "return np.argsort(ticks.ravel()[:num_examples]) % num_clients",
        "return np.sort(np.arange(num_examples) % num_clients)",
        "tests/data/test_dirichlet.py",
    ),
    Fault(
        "augmented bytes are rounded down",
        "jfed/data/augment.py",
        "jnp.clip(jnp.round(values), ",
        "jnp.clip(values, ",
        "tests/data/test_augment.py",
    ),
    Fault(
        "augmentation draws with the key of the loss",
        "jfed/local/training.py",
        "jax.random.fold_in(batch.key, _AUGMENT)",
        "batch.key",
        "tests/test_local_augment.py",
    ),
    Fault(
        "work that is remade augments twice",
        "jfed/local/training.py",
        "augmenting(work.remake(change))",
        "augmenting(viewing.remake(change))",
        "tests/test_local_augment.py",
    ),
    Fault(
        "weight decay shortens the path that SCAFFOLD measures",
        "jfed/algorithms/_work.py",
        "length=switched_off(o)",
        "length=o",
        "tests/experiment/test_recipe.py",
    ),
    Fault(
        "weight decay is clipped with the gradient",
        "jfed/experiment/_recipe.py",
        "links.append(regularisers.decay_weights(weight_decay))",
        "links.insert(0, regularisers.decay_weights(weight_decay))",
        "tests/experiment/test_recipe.py",
    ),
    Fault(
        "the recipe takes a value that is meant for another method",
        "jfed/experiment/_design.py",
        " - _named_in(given) - for_others",
        " - _named_in(given)",
        "tests/experiment/test_recipe.py",
    ),
    Fault(
        "a standardised model counts the rows that fill a short batch",
        "jfed/models/inputs.py",
        "key, real=real)",
        "key)",
        "tests/models/test_inputs.py",
    ),
    Fault(
        "held-out images stay among those to train on",
        "jfed/experiment/_data.py",
        "train=part(~held), ",
        "train=part(held | ~held), ",
        "tests/experiment/test_compare_images.py",
    ),
    Fault(
        "compare: a program that has changed is accepted",
        "jfed/experiment/_changes.py",
        "if is_comparable and not is_same_program and not changes:",
        "if False:",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: the checksum of a program ignores its arrays",
        "jfed/_jaxpr.py",
        "            return checksum(value)",
        "            return str(value.shape)",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: the clients of later seeds are not compared",
        "jfed/experiment/_running.py",
        "traced.program, {0, *seeds})",
        "traced.program, {0})",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: an earlier method vanishes from the index",
        "jfed/experiment/_folder.py",
        "if all(key_of(plan) in by_key for plan in held):",
        "if True:",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: a finished run takes no more rounds",
        "jfed/experiment/_training.py",
        "final_summary(run.folder, cell.rounds) is",
        "final_summary(run.folder, None) is",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: more rounds start from the beginning",
        "jfed/experiment/_training.py",
        "[run.checkpoints] if is_large else earlier",
        "[run.checkpoints]",
        "tests/experiment/test_changes.py",
    ),
    Fault(
        "compare: a job's number counts methods first",
        "jfed/experiment/_jobs.py",
        "{job // seeds: [job % seeds]}",
        "{job % len(cells): [job // len(cells)]}",
        "tests/experiment/test_jobs.py",
    ),
    Fault(
        "compare: a lock that another process holds counts as one's own",
        "jfed/experiment/_folder.py",
        "        yield False\n",
        "        yield True\n",
        "tests/experiment/test_jobs.py",
    ),
    Fault(
        "compare: peers are scored by their average",
        "jfed/experiment/_evaluation.py",
        'jax.tree.map(jnp.mean, each) | of_global("averaged_")',
        'of_global() | of_global("averaged_")',
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: Per-FedAvg takes no step before its test",
        "jfed/experiment/_evaluation.py",
        "*given, steps=1,",
        "*given, steps=0,",
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: later seeds are tested on examples that tuning saw",
        "jfed/experiment/_design.py",
        "same_test = any(cell.tune for cell in found)",
        "same_test = False",
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: a metric that training lowers is maximised",
        "jfed/experiment/_grids.py",
        "np.sum(ends < untrained) > np.sum(ends > untrained)",
        "False",
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: a model that is not finite has a result",
        "jfed/experiment/_training.py",
        "diverged(ends) or has_diverged(made.algorithm, state)",
        "diverged(ends)",
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: the head has the layer before it too",
        "jfed/models/_head.py",
        "output.params - output.features",
        "output.params - set(sorted(output.features)[:1])",
        "tests/experiment/test_tested_models.py",
    ),
    Fault(
        "compare: off is a word, and so true",
        "jfed/experiment/_by_name.py",
        "    if isinstance(default, bool):",
        "    if False:",
        "tests/experiment/test_command.py",
    ),
    Fault(
        "compare: the labels 1 and -1 of a table stay as they are",
        "jfed/experiment/_data.py",
        'np.searchsorted(classes, examples["y"]).astype',
        'examples["y"].astype',
        "tests/experiment/test_command.py",
    ),
    Fault(
        "compare: the file comes before the command line",
        "jfed/experiment/command.py",
        "found.append(options | given)",
        "found.append(given | options)",
        "tests/experiment/test_command.py",
    ),
    Fault(
        "compare: the noise of DP-FedAvg is that of one round",
        "jfed/experiment/_private.py",
        "privacy.noise_for(epsilon, rounds=rounds,",
        "privacy.noise_for(epsilon, rounds=1,",
        "tests/experiment/test_compare.py",
    ),
]


def planted(fault: Fault, folder: Path) -> None:
    """Copies the project to a folder, with the fault in it."""
    for name in ("jfed", "tests", "experiments", "benchmarks", "docs", "notebooks"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, folder)
    text = (folder / fault.file).read_text(encoding="utf-8")
    assert text.count(fault.right) == 1, f"{fault.name}: not once in {fault.file}: {fault.right}"
    (folder / fault.file).write_text(text.replace(fault.right, fault.wrong), encoding="utf-8")


def is_found(fault: Fault) -> bool:
    """Whether one of the fault's tests fails."""
    with tempfile.TemporaryDirectory() as name:
        planted(fault, Path(name))
        command = [sys.executable, "-m", "pytest", "-x", "-q", *fault.tests.split()]
        ran = subprocess.run(command, cwd=name, env=os.environ | {"PYTHONPATH": name}, capture_output=True, text=True)
    if ran.returncode not in (0, 1):
        raise RuntimeError(f"{fault.name}: pytest did not run its tests:\n{ran.stdout[-2000:]}{ran.stderr[-2000:]}")
    return ran.returncode == 1


def main(words: list[str]) -> int:
    """Prints a line for each fault; returns the number of those that no test finds."""
    chosen = [f for f in FAULTS if not words or any(word in f"{f.name} {f.file}" for word in words)]
    missed = 0
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for fault, found in zip(chosen, pool.map(is_found, chosen), strict=True):
            print(f"{'found ' if found else 'MISSED'}  {fault.file}: {fault.name}", flush=True)
            missed += not found
    print(f"{len(chosen) - missed} of {len(chosen)} faults found")
    return missed


if __name__ == "__main__":
    sys.exit(min(main(sys.argv[1:]), 1))
