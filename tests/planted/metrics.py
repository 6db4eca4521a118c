"""Faults in `jfed.metrics`."""

from planted import Fault

FAULTS = [
    Fault(
        "settings: a tie counts whole in the AUC",
        "jfed/metrics/formulas.py",
        'searchsorted(positive, "left")',
        'searchsorted(positive, "right")',
        "tests/test_metrics.py",
    ),
    Fault(
        "settings: Dice counts the background",
        "jfed/metrics/formulas.py",
        "by_class[..., 1:]",
        "by_class",
        "tests/test_metrics.py",
    ),
    Fault(
        "settings: padding is a negative example",
        "jfed/metrics/predictions.py",
        " & (labels >= 0)]",
        "]",
        "tests/test_metrics.py",
    ),
    Fault(
        "log-odds: AUC ranks rounded probabilities",
        "jfed/metrics/predictions.py",
        "self.log_odds if log_odds else self.probabilities",
        "self.probabilities",
        "tests/test_metrics.py -k scale_of_the_logits",
    ),
    Fault(
        "log-odds: the top class is held against the second alone",
        "jfed/metrics/predictions.py",
        " - np.log(np.exp(rest - second).sum(-1, keepdims=True))",
        "",
        "tests/test_metrics.py -k metric_of_classes",
    ),
]
