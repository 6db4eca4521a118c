"""Faults in what lets jfed's parts run in a user's own maps and chains."""

from planted import Fault

_MAPS, _CHAINS = "tests/parallel/test_own_maps.py", "tests/compress/test_chains.py"

FAULTS = [
    Fault(
        "own maps: a gradient around the map is transposed as one inside it",
        "jfed/parallel/layers/_transposes.py",
        "if is_around and not _axis.has_types(call.axis_name):",
        "if False:",
        f"{_MAPS} -k differentiated_around",
    ),
    Fault(
        "own maps: a gradient inside the map is transposed as one around it",
        "jfed/parallel/layers/_transposes.py",
        "is_around = not _transposed_axes.value.isdisjoint(_axis.names_of(call.axis_name))",
        "is_around = True",
        f"{_MAPS} -k differentiated_around",
    ),
    Fault(
        "own maps: the stages of a pipeline sum the gradients of all examples",
        "jfed/parallel/pipeline/executor.py",
        "own_axes = (axis_name, *sorted(_axis.varying_axes(batch) - {axis_name}))",
        "own_axes = (axis_name,)",
        f"{_MAPS} -k a_pipeline_has",
    ),
    Fault(
        "own maps: a whole and a split leaf share the scales of a ring",
        "jfed/collectives/compressed.py",
        "if all(map(has_types, others)) else i",
        "if all(map(has_types, others)) else 0",
        "tests/collectives/test_own_maps.py -k copies",
    ),
    Fault(
        "own maps: every result of a round is declared equal on all devices",
        "jfed/_distributed/_varying.py",
        "x if varies else as_invariant(x, name)",
        "as_invariant(x, name)",
        "tests/run/test_own_maps.py -k stays_invariant",
    ),
    Fault(
        "own maps: an asynchronous worker sums its gradient over the runs of all devices",
        "jfed/parallel/server/asynchronous.py",
        "    @_varying.on_any_types\n",
        "",
        "tests/test_own_maps.py -k sums_no_gradient",
    ),
    Fault(
        "chains: all links draw from the key of the chain",
        "jfed/_training/_chains.py",
        "return places.index(place)",
        "return 0",
        f"{_CHAINS} -k draw_independently",
    ),
    Fault(
        "chains: a link draws anew whenever it is traced",
        "jfed/_training/_chains.py",
        "return places.index(place)",
        "places.append(None)\n    return len(places) - 2",
        f"{_CHAINS} -k however_often",
    ),
    Fault(
        "chains: links share the draws of a round",
        "jfed/compress/message.py",
        "round = seeds.own_round(round, generator)",
        "pass",
        f"{_CHAINS} -k random_k",
    ),
    Fault(
        "chains: two groups of local DP add the same noise",
        "jfed/privacy/users.py",
        "else _chains.own_key(key)",
        "else key",
        f"{_CHAINS} -k local_gaussian",
    ),
    Fault(
        "chains: a seeded link of clients gets no key",
        "jfed/_training/_keys.py",
        "if any(isinstance(x, Seeded) for x in nodes) else {}",
        "if False else {}",
        f"{_CHAINS} -k a_seeded_link",
    ),
    Fault(
        "chains: optax may scale packed positions",
        "jfed/compress/_encoded.py",
        " and node.decoder.linear and not node.rest",
        "",
        f"{_CHAINS} -k after_a_compressor",
    ),
    Fault(
        "chains: the workers of EF21 keep a step that the server has lost",
        "jfed/_training/_optimizer.py",
        "tree.select(tree.all_finite(mean), state, before)",
        "state",
        f"{_CHAINS} -k after_a_batch_with_a_nan",
    ),
    Fault(
        "buffers: padding rows count in the BatchNorm of Equinox",
        "jfed/models/equinox_modules.py",
        "real * (rows / jnp.sum(real))",
        "jnp.ones(rows)",
        "tests/models/test_equinox_modules.py -k short_last_batch",
    ),
    Fault(
        "buffers: the state of Equinox is never updated",
        "jfed/models/equinox_modules.py",
        "measure(out, old, _buffers.following(new, old))",
        "out",
        "tests/models/test_equinox_modules.py -k short_last_batch",
    ),
    Fault(
        "own maps: shared running statistics move by the sum over devices",
        "jfed/statistics.py",
        "jax.lax.pmean(change",
        "jax.lax.psum(change",
        "tests/models/test_equinox_modules.py -k move_by_their_mean",
    ),
    Fault(
        "buffers: a counter loses its fraction in each round",
        "jfed/models/_buffers.py",
        "0 if is_flag else",
        "0 if True else",
        "tests/models/test_model.py -k a_counter_among",
    ),
    Fault(
        "buffers: an averaged counter is cut off, and not rounded",
        "jfed/models/_buffers.py",
        "jnp.round(x).astype",
        "x.astype",
        "tests/models/test_model.py -k a_counter_among",
    ),
]
