"""Float64 within a `with` block, on every supported version of JAX."""

import jax
import jax.experimental

enable_x64 = jax.enable_x64
