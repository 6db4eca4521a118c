# %% [markdown]
# # Three methods, three seeds, one PDF
#
# One call compares a method of yours with two others. Its result writes the figure and the table of a paper.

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
import optax

from jfed import algorithms, data, run

# %% [markdown]
# ## Your method
#
# A method is a function of the clients' work. This one adds Nesterov momentum at the server.


# %%
def ours(work):
    return algorithms.federated(work, server=optax.sgd(1.0, momentum=0.5, nesterov=True))


# %% [markdown]
# ## Compare
#
# Each seed draws its own partition of the images among 100 clients, which all methods share. The model is small and
# the rounds are few, so that this takes seconds; for a paper, try `"two_nn"`, more rounds, and
# `tune={"learning_rate": [0.01, 0.03, 0.1]}`.

# %%
train, test = data.fashion_small()
methods = {"FedAvg": "fedavg", "SCAFFOLD": "scaffold", "ours": ours}
result = run.compare(
    methods, "logistic_regression", train, test, partition="dirichlet:0.3", rounds=30, every=3, seeds=3, target=0.7
)
result.table()

# %% [markdown]
# ## Figure
#
# Without a path, it is a matplotlib figure that you can edit. A file's ending chooses the format, and the PDF fits one
# column of a paper.

# %%
print(result.figure(result.folder / "accuracy.pdf"))
figure = result.figure()
figure.axes[0].set_title("Fashion-MNIST", fontsize=8)
figure

# %% [markdown]
# ## Table
#
# The LaTeX needs the package `booktabs`. The endings `.md` and `.csv` work too.

# %%
result.table(result.folder / "accuracy.tex")

# %% [markdown]
# `docs/compare.md` shows settings, tuning, and the same comparison as one command.
