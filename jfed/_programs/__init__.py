"""Questions about the programs of models and methods, which `jfed._jax` reads; and shared traces and executables."""
