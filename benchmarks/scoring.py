"""Time of the AUC over a million test examples.

Claim: `run.score` takes at most 1.5 times as long as scikit-learn's `roc_auc_score`, beyond the forward pass.

Command: python benchmarks/scoring.py  # needs `pip install scikit-learn`

Expected: ratios below 1, although only jfed's time includes the forward pass and the softmax.
"""

import argparse
import statistics

import jax
import numpy as np
from measuring import in_turns, median_ratio
from scipy.special import softmax
from sklearn.metrics import roc_auc_score

from jfed import models, report, run


def measure(size: int, classes: int) -> dict[str, str]:
    """Scores a linear model on examples whose labels are drawn from its predictions."""
    rng, model = np.random.default_rng(0), models.logistic_regression(8, classes)
    params, x = model.init(jax.random.key(0)), rng.standard_normal((size, 8), np.float32)
    logits = np.asarray(model.apply(params, x), float)
    y = np.argmax(logits + rng.gumbel(size=logits.shape), 1).astype(np.int32)
    examples, scores = jax.device_put({"x": x, "y": y}), softmax(logits, 1)
    ways = {
        "jfed": lambda: run.score("auc", model, params, examples)["auc"],
        "scikit-learn": lambda: roc_auc_score(y, scores[:, 1] if classes == 2 else scores, multi_class="ovr"),
    }
    seconds, (ours, theirs) = in_turns(ways, 5), (way() for way in ways.values())
    row = {"classes": str(classes)} | {name: report.human_seconds(statistics.median(x)) for name, x in seconds.items()}
    return row | {
        "ratio": f"{median_ratio(*seconds.values()):.2f}",
        "AUC": f"{ours:.3f}",
        "error": f"{ours - theirs:.0e}",
    }


def main() -> None:
    """Prints a row for two classes and one for ten."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--smoke", action="store_true", help="a thousand examples")
    size = 1000 if parser.parse_args().smoke else 1_000_000
    print(report.table(f"AUC of {size:,} examples", [measure(size, classes) for classes in (2, 10)]))


if __name__ == "__main__":
    main()
