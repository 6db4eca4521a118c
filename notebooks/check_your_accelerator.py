# %% [markdown]
# # Check your accelerator
#
# jfed's programs are compiled for GPUs and TPUs in its tests, but they are run only on CPUs. This notebook runs them on
# your device. It compares their results with those of the CPU, times them beside plain JAX, and writes
# `jfed_check.json`. Please send that file in, as an issue of the repository.
#
# In Colab, choose a GPU or TPU under *Runtime > Change runtime type*, and then *Run all*. Without an accelerator the
# notebook compares the CPU with itself.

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

# %% [markdown]
# ## One command
#
# This is `jfed check` on the command line. Put in your own `--model`, `--data`, `--batch-size` and `--cohort`: on an
# accelerator, it then times the ways in which the clients of that model can train, and later runs take the fastest.
#
# A row says whether the device changes a model as the CPU does, and whether it repeats its own bits. A GPU may choose
# other kernels in the next process, so resuming to the same bits also needs the manual's `XLA_FLAGS`.

# %%
from jfed.experiment import command

command.check("--model resnet20 --batch-size 32 --cohort 10".split())
