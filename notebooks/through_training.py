# %% [markdown]
# # A gradient through training
#
# A federated round is a pure function. This notebook calls one by hand, runs several learning rates and seeds in one
# `vmap`, and finds the clients with wrong labels by one gradient. It takes less than a minute on a CPU.

# %%
# In Colab, fill in the address: this cell then installs jfed, and a flax that fits Colab's JAX.
# Where jfed is installed, it does nothing.
import importlib.util
import subprocess
import sys

URL = ""  # this repository's address
if importlib.util.find_spec("jfed") is None:
    assert URL, "jfed is not installed; set URL to the address of its repository."
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", f"git+{URL}", "flax>=0.12.10"], check=True)

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import optax

from jfed import algorithms, data, local, models, run, sampling

train, test = data.fashion_small()
key = jax.random.key(0)
owner = data.partition.dirichlet(key, train["y"], num_clients=100, alpha=1.0)
labels = jnp.where(owner < 20, 9 - train["y"], train["y"])  # the first 20 clients have wrong labels
population = data.by_owner(train | {"y": labels}, owner, num_classes=10)
model = models.logistic_regression(784, 10)

# %% [markdown]
# ## A round by hand
#
# A sampler draws a cohort. The round maps a state, that cohort and a key to the next state.

# %%
work = local.sgd(models.cross_entropy(model), optax.sgd(0.05), batch_size=20)
method, sampler = algorithms.fedavg(work), sampling.uniform(10, steps=work.steps)
state = method.init(model.init(key))
for t in range(3):
    sample_key, round_key = jax.random.split(jax.random.fold_in(key, t))
    state, metrics = method.round(state, sampler(population, sample_key, t), round_key)
    print(f"round {t}: loss {metrics['loss']:.3f}")

# %% [markdown]
# ## Rates and seeds in one `vmap`
#
# The method is built inside the function, so the rate may be traced, and so may a factor on each client's weight.


# %%
def tested(rate, seed, factors):
    work = local.sgd(models.cross_entropy(model), optax.sgd(rate), batch_size=20)
    method, key = algorithms.fedavg(work), jax.random.key(seed)

    def sampler(population, key, t):
        cohort = sampling.full(steps=work.steps)(population, key, t)
        return cohort._replace(weight=cohort.weight * factors[cohort.ids])

    state, _ = run.scan_rounds(method, sampler, population, method.init(model.init(key)), key, rounds=5)
    return run.evaluate(models.metrics(model), method.params(state), test)


rates, ones = jnp.array([0.003, 0.01, 0.03, 0.1]), jnp.ones(100)
grid = jax.jit(jax.vmap(jax.vmap(tested, (None, 0, None)), (0, None, None)))
plt.semilogx(rates, 100 * grid(rates, jnp.arange(2), ones)["accuracy"], marker="o")
plt.xlabel("learning rate of the clients")
plt.ylabel("test accuracy, %")
plt.show()

# %% [markdown]
# ## One gradient values all clients
#
# The derivative of the loss by a client's factor says how much that client harms the model. Leaving each one out would
# take 100 runs, and the gradient takes about five. For a paper, differentiate the loss on a validation set.

# %%
harm = jax.jit(jax.grad(lambda factors: tested(0.05, 0, factors)["loss"]))(ones)
plt.bar(range(20), harm[:20], label="wrong labels")
plt.bar(range(20, 100), harm[20:], label="right labels")
plt.xlabel("client")
plt.ylabel("derivative of the loss by its weight")
plt.legend()
plt.show()

# %%
accuracy = jax.jit(lambda factors: tested(0.05, 0, factors)["accuracy"])
without_worst = ones.at[jnp.argsort(harm)[-20:]].set(0)
print(f"accuracy {accuracy(ones):.3f} with all clients, and {accuracy(without_worst):.3f} without the worst 20")

# %% [markdown]
# A gradient pays for many numbers, as here. For four hyperparameters a grid was more accurate, and a grid is one
# `vmap`. The page "A round is a JAX function" of the manual says what has which derivative.
