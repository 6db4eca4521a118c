"""Whether more or less of a metric is better, for metrics that do not declare it."""

import re
from collections.abc import Callable

_FALLING = """
    loss losses error errors err entropy crossentropy ce bce xent logloss perplexity ppl nll bpb bpc
    mse mae rmse msle rmsle mape smape mase nrmse crps wer cer ter eer fpr fnr fdr misclassification ece mce brier
    fid kid lpips kl kld jsd divergence regret distance hausdorff hd95 suboptimality
    deviation std variance disparity gap forgetting
"""
_RISING = """
    accuracy accuracies acc auc auroc auprc aucpr ap map f1 fbeta fscore precision recall sensitivity specificity tpr
    tnr ppv npv mcc kappa r2 dice iou miou jaccard bleu sacrebleu rouge rougel meteor chrf cider bertscore em match
    psnr ssim snr ndcg mrr hit hits likelihood loglikelihood elbo reward correlation pearson spearman similarity
"""
# These fall unless a word above says otherwise, as in "consensus_accuracy" and "accuracy_4_bits".
_WEAK = "consensus drift cost bits bytes seconds joules latency epsilon false hinge hamming residual wasserstein"
_WORDS = dict.fromkeys(_FALLING.split(), min) | dict.fromkeys(_RISING.split(), max)
_REVERSING = {"reduction", "decrease", "drop", "saving", "savings", "explained"}  # "loss_reduction", "accuracy_drop"
_PREPOSITIONS = {"at", "of", "on", "per", "with", "without", "after", "before", "under", "by", "for"}

OF_ATTACKS: dict[str, Callable] = {"attack_success": min, "honest_left_out": min, "malicious_left_out": max}
"""The shares that `compare` measures under attack, and which end of each a defender wants."""


def base_of(column: str) -> str:
    """The metric of a column that a comparison with several test sets has made.

    >>> base_of("auc/photo"), base_of("validation_worst_f1"), base_of("average_precision")
    ('auc', 'f1', 'average_precision')
    """
    return re.sub("^(validation_|seen_|forgotten_)?(mean_|worst_)?", "", column.partition("/")[0])


def known_order(metric: str) -> Callable | None:
    """`min` if less of a metric is better, `max` if more is, and None if its name has no word in common use.

    A falling word outweighs a rising one, as in "dice_loss", and words before a preposition outweigh those after it.

    >>> [known_order(name).__name__ for name in ("crossEntropy", "top5_error", "loss_reduction", "log_likelihood")]
    ['min', 'min', 'max', 'max']
    >>> print(known_order("my_score"))
    None
    """
    for words in _phrases(metric):
        orders = {_WORDS[word] for word in words if word in _WORDS}
        if not orders and not words & set(_WEAK.split()):
            continue
        if words & {"improvement", "gain"}:
            return max
        falls = orders != {max}
        negated = bool(words & {"neg", "negative"}) and bool(words & {"likelihood", "loglikelihood", "elbo"})
        negated |= falls and _is_negated(metric, words)
        return min if falls != (negated or bool(words & _REVERSING)) else max
    return None


def order_of(where: str, metric: str, order: Callable | None = None) -> Callable:
    """`max` if more of a metric is better, `min` if less is; unless given, the `known_order`, or else `max`.

    >>> order_of("rounds_to", "accuracy"), order_of("rounds_to", "test_loss")
    (<built-in function max>, <built-in function min>)
    """
    if order is None:
        return known_order(metric) or max
    if order not in (max, min):
        raise ValueError(
            f"{where}(order={order!r}): order must be max or min, as Python's built-in function. Give max if higher "
            "values of the metric are better, and min if lower values are."
        )
    return order


def _is_negated(metric: str, words: set[str]) -> bool:
    """Whether a name is that of a score of scikit-learn; a "negative" loss or error is often that of a class."""
    sign = re.match("(?:val_|test_|train_)?(neg|negative|negated|minus)(?![a-z])", metric[:1].lower() + metric[1:])
    if "loss" in words:
        return metric.lower().endswith("neg_log_loss")
    if "error" in words:
        return metric.lower().startswith("neg_")
    return sign is not None and not words & {"class", "pair", "pairs"}


def _phrases(name: str) -> list[set[str]]:
    """The words of a name between its prepositions, each also split at its capitals and digits."""
    phrases: list[set[str]] = [set()]
    for word in re.findall("[A-Za-z0-9]+", name.replace("²", "2")):
        if word.lower() in _PREPOSITIONS:
            phrases.append(set())
            continue
        with_digits = re.findall("[A-Z]+(?![a-z])[0-9]*|[A-Z]?[a-z]+[0-9]*", word)
        parts = [word, *with_digits, *re.findall("[A-Za-z]+", " ".join([word, *with_digits]))]
        phrases[-1] |= {part.lower() for part in parts}
    return phrases
