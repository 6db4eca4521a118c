"""The key of a run whose model is to be private."""

import jax

from jfed._training import _secrets


def secret_key() -> jax.Array:
    """A key of `jax.random` with 256 bits from the operating system, from which ChaCha20 draws.

    An epsilon holds only against those who do not know a run's key, and `jax.random.key(seed)` can be guessed. Give
    this one to `run.iterate` or `experiment.record` instead, and use it for one run only. A checkpoint of `record`
    holds it, so publish the model and not the folder.

    >>> bool(secret_key() == secret_key())
    False
    """
    return _secrets.as_key(jax.numpy.asarray(_secrets.fresh()))
