"""jfed leaves the libraries and the hooks of its process as they were."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import builtins, copyreg, gc, importlib, sys
import jax, jax.experimental, jax.numpy as jnp, numpy as np, numpy.random, optax
from jax._src import effects
from jax._src.interpreters import ad, batching, mlir, partial_eval

def observed():
    modules = [m for name, m in sys.modules.items() if name.partition(".")[0] in ("jax", "optax", "numpy", "builtins")]
    found = {(m.__name__, name): x for m in modules for name, x in vars(m).items() if callable(x)}
    tables = {"jvp": ad.primitive_jvps, "transpose": ad.primitive_transposes, "fancy transpose": ad.fancy_transposes}
    tables |= {"vmap": batching.fancy_primitive_batchers, "lowering": mlir._lowerings, "dce": partial_eval.dce_rules}
    tables |= {"pickle": copyreg.dispatch_table, "Tracer": vars(jax.core.Tracer)}
    found |= {(name, key): rule for name, table in tables.items() for key, rule in table.items()}
    allowed = [str(kind) for kind in effects.remat_allowed_effects._effect_types if "IOEffect" in str(kind)]
    layouts = [kind for kind in copyreg.dispatch_table if kind.__module__ == "jax._src.layout"]
    settings = gc.isenabled(), gc.get_threshold(), allowed, layouts, jax.config.jax_enable_x64
    return found | {"hook": sys.excepthook, "stderr": sys.stderr, "settings": repr(settings)}

before = observed()
from released import surface
for name in surface.modules():
    importlib.import_module(name)
from jfed import algorithms, compress, data, local, models, privacy, run, sampling

key, model = jax.random.key(0), models.transformer(5, width=4, layers=1, heads=2, context=3)
work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
tokens = np.arange(72).reshape(24, 3) % 5
clients = data.population({"x": tokens, "y": tokens}, [2] * 12)
method = algorithms.fedavg(work, uplink=compress.quantize(4), summed_as=privacy.secure_aggregation())
sampler = sampling.uniform(10, steps=work.steps)
jax.eval_shape(lambda: run.scan_rounds(method, sampler, clients, method.init(model.init(key)), key, rounds=1))
run.compare(["fedavg"], "logistic_regression", "heart", rounds=1, seeds=1)
after = observed()
print("changed:", [name for name, x in before.items() if after.get(name) is not x and after.get(name) != x])
"""


def test_importing_everything_tracing_a_secure_round_and_a_comparison_change_no_function_rule_or_hook(tmp_path):
    code = f"import sys; sys.path.append({str(Path(__file__).parent)!r})\n{PROGRAM}"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.endswith("changed: []\n"), done.stdout + done.stderr
