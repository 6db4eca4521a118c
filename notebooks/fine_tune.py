# %% [markdown]
# # Fine-tune a language model among 20 clients
#
# Twenty of Shakespeare's roles teach distilgpt2 their speech. The model stays frozen; each client trains and sends
# only LoRA matrices. This notebook downloads 353 MB, and takes about two minutes on two CPU cores.

# %%
# In Colab, fill in the address: this cell then installs jfed, and a flax that fits Colab's JAX.
# Where jfed is installed, it does nothing; it needs the extra "pretrained".
import importlib.util
import os
import subprocess
import sys

URL = ""  # this repository's address
if importlib.util.find_spec("jfed") is None:
    assert URL, "jfed is not installed; set URL to the address of its repository."
    wanted = [f"jfed[pretrained] @ git+{URL}", "flax>=0.12.10"]
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", *wanted], check=True)
os.environ["JAX_USE_SIMPLIFIED_JAXPR_CONSTANTS"] = "1"  # else JAX before 0.12 copies the model into each program

# %% [markdown]
# ## Texts by client
#
# Each row has a text and the name of its client. For your own, give a frame, a file or a folder of texts.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import optax

from jfed import algorithms, data, local, models, report, run, sampling, tree

name = "distilbert/distilgpt2"
tokenizer = data.tokenizer(name)
texts = data.read_texts(data.speeches(roles=20), tokenizer, length=32, client="role", pack=True)
clients, test = data.split(data.by_owner(texts.examples, texts.owner), 0.98, key=jax.random.key(0))
print(texts.clients[0], "-", tokenizer.decode(data.client(clients, 0)["x"][0]))

# %% [markdown]
# ## LoRA on a frozen model
#
# `lora` returns a model whose parameters are the LoRA matrices alone. Everything else in jfed sees only these.

# %%
whole, frozen = models.pretrained(name)
model = models.lora(whole, frozen, rank=8, alpha=16)
first = model.init(jax.random.key(1))
print(report.human_bytes(tree.nbytes(first)), "of", report.human_bytes(tree.nbytes(frozen)))

# %% [markdown]
# ## Rounds
#
# In each round all clients take one step. On a GPU, take `steps=work.steps` for an epoch, and more rounds.

# %%
work = local.sgd(models.cross_entropy(model), optax.adam(3e-3), batch_size=8)
fedavg, sampler = algorithms.fedavg(work), sampling.full(steps=jnp.ones_like)


def perplexity(factors):
    """On speeches that no client trains on."""
    return float(jnp.exp(run.evaluate(models.metrics(model), factors, test.examples, batch_size=32)["loss"]))


curve = [perplexity(first)]
for moment in run.iterate(fedavg, sampler, clients, fedavg.init(first), jax.random.key(2), rounds=3):
    factors = fedavg.params(moment.state)
    curve.append(perplexity(factors))
    print(f"round {moment.round}: perplexity {curve[-1]:.1f}")

plt.plot(curve, marker="o")
plt.xlabel("round")
plt.ylabel("perplexity")
plt.show()

# %% [markdown]
# ## Write with it, and take it along
#
# The folder is an adapter that PEFT opens.

# %%
(tokens,) = models.generate(model, factors, [tokenizer.encode("Good my lord,")], key=jax.random.key(3), top_k=40)
print("Good my lord," + tokenizer.decode(tokens))
print(models.save_adapter("adapter", model, factors))
