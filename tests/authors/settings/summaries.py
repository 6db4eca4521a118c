"""The statistics of one draw, by name. The same functions have summarised the draws of the sources."""

import numpy as np
from scipy import stats

LEVEL = 1e-5  # of each test; all settings together have about a thousand


def of_partition(held):
    """`held` has the labels of each client's examples."""
    num_classes = np.concatenate(held).max() + 1
    table = np.array([np.bincount(own, minlength=num_classes) for own in held])
    size, has = table.sum(1), (table > 0).astype(int)
    together = (has.T @ has)[np.triu_indices(has.shape[1], 1)]
    shares = table / size[:, None]
    return {
        **_spread("size", size),
        **_spread("classes", has.sum(1)),
        **_spread("largest share", shares.max(1)),
        "fewest owners": has.sum(0).min(),
        "most owners": has.sum(0).max(),
        "pairs": np.count_nonzero(together),
        "commonest pair": together.max(),
        "sets of classes": len({row.tobytes() for row in has}),
        "share of class i mod K": shares[np.arange(len(held)), np.arange(len(held)) % has.shape[1]].mean(),
    }


def of_images(x):
    """`x` is a batch [B, H, W, 3] of augmented copies of one image."""
    x = np.asarray(x, float)
    down, right = (np.linspace(-1, 1, side) for side in x.shape[1:3])
    features = {
        "mean": x.mean((1, 2)),
        "deviation": x.std((1, 2)),
        "slope down": (x * down[:, None, None]).mean((1, 2)),
        "slope right": (x * right[:, None]).mean((1, 2)),
    }
    return {
        f"{name} of channel {channel}, {over}": reduce(values[:, channel])
        for name, values in features.items()
        for channel in range(3)
        for over, reduce in (("mean", np.mean), ("deviation", np.std))
    }


def of_cohorts(ids):
    """`ids` are the cohorts [rounds, C] of ten clients."""
    has = np.array([np.bincount(cohort, minlength=10) for cohort in ids])
    return {
        **{f"draws of client {client}": count for client, count in enumerate(has.sum(0))},
        "different clients": (has > 0).sum(1).mean(),
        "clients of the round before": ((has[1:] > 0) & (has[:-1] > 0)).sum(1).mean(),
    }


def of_selections(chosen, clients):
    """`chosen` is [rounds, N] bool, among `inputs.clients`."""
    chosen = np.asarray(chosen, bool)
    features = {"size": clients.size, "seconds": clients.seconds, "loss": clients.losses[0]}
    thirds = dict(zip(("early", "middle", "late"), np.split(chosen, 3), strict=True))
    return {
        **{
            f"{name}, {when}": np.average(values, weights=part.sum(0))
            for name, values in features.items()
            for when, part in thirds.items()
        },
        **{f"different clients, {when}": part.any(0).sum() for when, part in thirds.items()},
        **{
            f"draws of fifth {i} by speed": chosen[:, ids].sum()
            for i, ids in enumerate(np.split(np.argsort(clients.seconds), 5))
        },
        "seconds of the slowest": (chosen * clients.seconds).max(1).mean(),
        "clients of a round": chosen.sum(1).mean(),
        "clients of the round before": (chosen[1:] & chosen[:-1]).sum(1).mean(),
        "most rounds of a client": chosen.sum(0).max(),
    }


def of_rates(seconds):
    """`seconds` are those that phones take to receive the same bytes, [rounds, N]."""
    rates = 1 / np.asarray(seconds, float)
    return _spread("deviation over mean", rates.std(0) / rates.mean(0))


def of_work(epochs):
    """`epochs` are those that each client of a cohort completes, [rounds, C]; 0 for one that is dropped."""
    return _spread("epochs of a client", np.mean(epochs, 0)) | {
        "clients with all epochs": np.mean(epochs == np.max(epochs)),
        "clients without any": np.mean(epochs == 0),
    }


def of_numbers(values):
    """`values` has a number for each client, such as a duration."""
    return _spread("value", np.asarray(values))


def of_noise(noise):
    """`noise` is what was added to the inputs of each client, [N, E]."""
    return _spread("deviation", np.std(noise, 1)) | {"mean": np.mean(noise)}


def of_gradients(noisy, clean, y):
    """The power of the noise in gradients [B, H] by class: in all, and in two directions."""
    noise = (np.asarray(noisy, float) - clean) / clean.std()
    apart = clean[y == 1].mean(0) - clean[y == 0].mean(0)
    powers = {
        "in all": np.sum(noise**2, 1),
        "between the classes": (noise @ apart) ** 2 / np.sum(apart**2),
        "along the gradient": np.sum(noise * clean, 1) ** 2 / np.sum(clean**2, 1),
    }
    return {f"power {name}, class {c}": power[y == c].mean() for name, power in powers.items() for c in (0, 1)}


def of_integers(values):
    values = np.asarray(values)
    return {f"draws of {x}": np.sum(values == x) for x in range(-2, 3)} | {"variance": values.var()}


def of_labels(clean, noisy):
    """Both are [E], of ten classes."""
    steps = np.bincount((noisy - clean) % 10, minlength=10)
    return {f"labels moved by {step}": count for step, count in enumerate(steps)}


def of_synthetic(x, y):
    """Both have an array for each client, [n, 60] and [n]."""
    return {
        **_spread("size", np.log([len(own) for own in y])),
        **_spread("level of inputs", np.array([own.mean() for own in x])),
        **_spread("largest share", np.array([np.bincount(own).max() / len(own) for own in y])),
        "spread of means": np.mean([own.mean(0).std() for own in x]),
        "deviation of the first input": np.mean([own[:, 0].std() for own in x]),
        "deviation of the last input": np.mean([own[:, -1].std() for own in x]),
    }


def of_cut(owner, edges):
    """`owner` is the client of each node."""
    size = np.bincount(owner)
    is_cut = owner[edges[:, 0]] != owner[edges[:, 1]]
    return {"size, least": size.min(), "size, most": size.max(), "edges cut": is_cut.mean()}


def stacked(draws):
    """The statistics of all seeds as [seeds, statistics], rounded so that equal draws are equal on any machine."""
    return np.array([list(draw.values()) for draw in draws], float).round(4).astype(np.float32)


def differing(draws, theirs):
    """The statistics whose distributions differ, by the test of Kolmogorov and Smirnov or by that of the means."""
    ours, theirs = stacked(draws).astype(float), theirs.astype(float)
    error = np.sqrt((ours.var(0) + theirs.var(0)) / len(ours))
    has_other_mean = np.abs(ours.mean(0) - theirs.mean(0)) > stats.norm.isf(LEVEL / 2) * error + 1e-4
    has_other_shape = stats.ks_2samp(ours, theirs, method="asymp").pvalue < LEVEL
    return [name for name, differs in zip(draws[0], has_other_mean | has_other_shape, strict=True) if differs]


def _spread(name, values):
    parts = {"least": values.min(), "mean": values.mean(), "most": values.max(), "first": values[0], "last": values[-1]}
    return {f"{name}, {part}": value for part, value in parts.items()}
