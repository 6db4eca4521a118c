"""Faults in `jfed._reverse`, and in what it asks of other parts."""

from planted import Fault

LOOPS = "tests/programs/test_reverse.py -k "

FAULTS = [
    Fault(
        "reverse: the walk back skips the first step",
        "jfed/_reverse/loops.py",
        "lax.fori_loop(jnp.zeros_like(longest), longest, back, start)",
        "lax.fori_loop(jnp.zeros_like(longest), longest - 1, back, start)",
        LOOPS + "any_length",
    ),
    Fault(
        "reverse: the constants keep the cotangent of one step",
        "jfed/_reverse/loops.py",
        "list(map(jnp.add, sums, found[: len(sums)]))",
        "found[: len(sums)]",
        LOOPS + "any_length",
    ),
    Fault(
        "reverse: a run of a vmap takes the steps of the longest",
        "jfed/_reverse/loops.py",
        "(t < steps, True)",
        "(t <= steps, True)",
        LOOPS + "runs_of_a_vmap",
    ),
    Fault(
        "reverse: a result without a cotangent gets zeros",
        "jfed/_reverse/loops.py",
        "live = _both(derivative.carry, _closure(is_given, self._derivatives_read))",
        "live = derivative.carry",
        LOOPS + "infinite_derivative",
    ),
    Fault(
        "reverse: the tape holds the sums too",
        "jfed/_reverse/loops.py",
        "stored = self._with_sources(self._read_by(self._pull(derivative)))",
        "stored = self._with_sources(-1)",
        LOOPS + "is_not_stored",
    ),
    Fault(
        "reverse: the last slot of a tape is passed",
        "jfed/_reverse/tape.py",
        "jnp.where(free > 1,",
        "jnp.where(free > 0,",
        LOOPS + "binomial",
    ),
    Fault(
        "reverse: a tape stores its carries too early",
        "jfed/_reverse/tape.py",
        "jnp.maximum(with_two_fewer, steps - reach[free - 1, repeats])",
        "1",
        LOOPS + "binomial",
    ),
    Fault(
        "reverse: a tangent that runs share is not summed",
        "jfed/_reverse/linear.py",
        "x.sum(0) if at is None",
        "x[0] if at is None",
        LOOPS + "transforms_compose",
    ),
    Fault(
        "reverse: a scan keeps every step",
        "jfed/_reverse/opening.py",
        "loop.length <= _SHORT",
        "loop.length",
        LOOPS + "memory_does_not_grow",
    ),
    Fault(
        "reverse: a root at 0 has an infinite derivative",
        "jfed/_reverse/mending.py",
        "jnp.where(x == 0, 0, 0.5 / jnp.where(x == 0, 1, root))",
        "(0.5 / root)",
        LOOPS + "a_root",
    ),
    Fault(
        "reverse: every stop_gradient is passed",
        "jfed/_reverse/mending.py",
        "within(program, has_served=False)",
        "within(program, has_served=True)",
        LOOPS + "only_a_stop_gradient",
    ),
    Fault(
        "reverse: the update of statistics flows back through training",
        "jfed/_reverse/trained.py",
        "if _holds_result((args, kwargs)):",
        "if False:",
        "tests/models/test_through_training.py::test_the_gradient_with_batch_normalisation_is_that_of_a_plain_loop[on_cores]",
    ),
    Fault(
        "reverse: the weights of examples do not reach the mean gradient",
        "jfed/_xla_cpu.py",
        "programs.with_derivative_of_identity(jax.lax.stop_gradient, x)",
        "jax.lax.stop_gradient(x)",
        "tests/run/test_transforms.py -k weights_of_examples",
    ),
    Fault(
        "reverse: max_steps cuts a client short",
        "jfed/clients/lanes.py",
        "-(-_axis.longest_of(clients.steps) // max_steps)",
        "1",
        "tests/clients/test_maps.py -k more_steps_than_max_steps",
    ),
    Fault(
        "reverse: a round in a user's loop is not noted",
        "jfed/_reverse/trained.py",
        "    _around_rounds.update(traces)\n",
        "",
        "tests/models/test_through_training.py -k ones_own",
    ),
    Fault(
        "reverse: a jitted loss after training stops the derivative at running statistics",
        "jfed/_reverse/trained.py",
        "return bound(program) if programs.can_be_called(program) else None",
        "return None",
        "tests/models/test_through_training.py -k 'within_a_transformation and Linen'",
    ),
]
