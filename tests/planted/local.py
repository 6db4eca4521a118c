"""Faults in `jfed.local`."""

from planted import Fault

FAULTS = [
    Fault(
        "malicious: the server attacks with client 0",
        "jfed/local/alone.py",
        "shared._replace(at_server=True)",
        "shared",
        "tests/poisoning/test_wrapper.py -k never_malicious",
    ),
    Fault(
        "rows that fill a short batch count",
        "jfed/local/gradients.py",
        "value = jnp.sum(jnp.where(real, values, 0.0), dtype=float)",
        "value = jnp.sum(values, dtype=float)",
        "tests/test_local.py",
    ),
    Fault(
        "baseline fedsam: half the radius",
        "jfed/local/sharpness.py",
        "factor = rho / (",
        "factor = rho / 2 / (",
        "tests/algorithms/test_global_baselines.py -k fedsam",
    ),
    Fault(
        "all local steps draw with one key",
        "jfed/local/training.py",
        "key = jax.random.fold_in(_keys.of_client(shared, client), t)\n",
        "key = _keys.of_client(shared, client)\n",
        "tests/test_local.py",
    ),
    Fault(
        "augmentation draws with the key of the loss",
        "jfed/local/training.py",
        "jax.random.fold_in(batch.key, _AUGMENT)",
        "batch.key",
        "tests/local/test_augment.py",
    ),
    Fault(
        "work that is remade augments twice",
        "jfed/local/training.py",
        "augmenting(work.remake(change))",
        "augmenting(viewing.remake(change))",
        "tests/local/test_augment.py",
    ),
    Fault(
        "terms: padding rows count",
        "jfed/local/_terms.py",
        "jnp.sum(jnp.where(real, term, 0), dtype=float)",
        "jnp.sum(term * jnp.ones(real.shape))",
        "tests/algorithms/test_phases.py -k real_examples",
    ),
    Fault(
        "terms: those within a cond are kept",
        "jfed/local/_terms.py",
        "if terms and get_opaque_trace_state() == self._trace:",
        "if terms:",
        "tests/algorithms/test_phases.py -k within_a_cond",
    ),
    Fault(
        "protections: a Poisson batch has another rate",
        "jfed/local/poisson.py",
        "-jnp.log1p(-order.rate)",
        "order.rate",
        "tests/privacy/test_budgets.py -k independently",
    ),
    Fault(
        "weighted loss: a term with a gradient is taken for a count",
        "jfed/local/_terms.py",
        "if not isinstance(getattr(count,",
        "if False and not isinstance(getattr(count,",
        "tests/local/test_counts.py -k perfedavg",
    ),
]
