"""Noise for privacy with every method and every choice of clients: a warning, or one client or example moves little.

A row of `tests/methods.py` joins by itself. A new sampler or wrapper joins by a row of CHOICES.
"""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from methods import KEY, METHODS, ON_FACTORS, ON_NET, SGD, cancelling
from problem import CLIENTS, PARAMS, SIZES, cohort_of

from jfed import algorithms, availability, compress, incentives, local, privacy, sampling, systems
from jfed.clients import lanes
from jfed.core import Algorithm, Cohort, Drawn, Summation, Traffic
from jfed.local import unlabelled

CLIP, Z, EXPECTED = 0.3, 1e-3, 8
SUMS = {
    "gaussian": privacy.gaussian(clip=CLIP, noise=Z, clients=EXPECTED),
    "adaptive": privacy.gaussian(clip=privacy.AdaptiveClip(start=CLIP), noise=Z, clients=EXPECTED),
    "discrete": privacy.discrete_gaussian(clip=CLIP, noise=Z, fewest=2, clients=EXPECTED),
    "in integers": privacy.chain(
        privacy.gaussian(clip=CLIP, noise=Z, clients=EXPECTED), privacy.fixed_point(largest=1.0)
    ),
}

STEPS = SGD.steps
FULL, SOME = sampling.full(steps=STEPS), sampling.uniform(8, steps=STEPS)
FLEET = systems.devices(seconds=np.linspace(1.0, 2.0, CLIENTS))
VCG = {"auction": incentives.vcg(4), "bids": np.linspace(1.0, 2.0, CLIENTS)}


def clocked(**options):
    return FULL, lambda method: systems.clocked(method, FLEET, batch_size=4, **options)


def by_day(key, ids, t):
    return ids != 3


CHOICES = {  # a sampler, or a sampler and a wrapper of the method
    "full": FULL,
    "uniform": SOME,
    "poisson": sampling.poisson(0.5, capacity=9, steps=STEPS),
    "in_turns": sampling.in_turns(5, steps=STEPS),
    "schedule": sampling.schedule([[1, 2, 3, -1, -1]], steps=STEPS),
    "equally_weighted": sampling.equally_weighted(SOME),
    "dropout": availability.dropout(SOME, 0.4),
    "distributed_steps": availability.distributed_steps(SOME, availability.per_client(jax.random.uniform)),
    "growing": availability.over_time(FULL, availability.growing(2, 1)),
    "timed": (FULL, lambda method: availability.timed(method, availability.exponential(1.0))),
    "clocked": clocked(),
    "deadline": clocked(deadline=20.0),
    "deadline, partial work": clocked(deadline=20.0, unfinished="sent"),
    "in_time": clocked(selection=systems.in_time(20.0)),
}
REFUSED = {  # one client decides about others
    "with_replacement": sampling.with_replacement(12, steps=STEPS),
    "by_size": sampling.by_size(8, steps=STEPS),
    "distinct_by_size": sampling.distinct_by_size(8, steps=STEPS),
    "schedule with a client twice": sampling.schedule([[1, 2, 1]], steps=STEPS),
    "available": availability.available(8, by_day, steps=STEPS),
    "drop": availability.drop(FULL, 0.5),
    "partial_work": availability.partial_work(FULL, 0.5, 10),
    "buyer": incentives.buyer(FULL, **VCG),
    "paying": (FULL, lambda method: incentives.paying(method, **VCG)),
    "first": clocked(first=4),
    "tiers": clocked(selection=systems.tiers(3, speeds=2)),
    "power_of_choice": clocked(selection=systems.power_of_choice(3, systems.losses_of(SGD))),
    "charging": clocked(available=lambda ids, seconds: (ids != 3) | (seconds < 9 * 3600), begins=9 * 3600 - 25.0),
}


def run(choice, method, population):
    """A round of a method whose clients are chosen so."""
    sampler, wrap = choice if isinstance(choice, tuple) else (choice, lambda method: method)
    method = wrap(method)
    return method.round(method.init(PARAMS), sampler(population, KEY, jnp.int32(0)), KEY)


def noted(state, cohort, key):
    """A round that only returns its clients, in as many slots as there are clients."""
    del state, key
    empty = CLIENTS - cohort.ids.shape[0]
    sent = jnp.ones(cohort.ids.shape, jnp.uint32)
    cohort = cohort._replace(examples=(), drawn=Drawn())
    slots = jax.tree.map(lambda x: jnp.pad(x, (0, empty)), cohort)
    ids = jnp.pad(cohort.ids, (0, empty), constant_values=CLIENTS)
    return slots._replace(ids=ids), {"traffic": Traffic(cohort.ids, sent, sent)}


NOTED = Algorithm(lambda params: (), noted, lambda state: PARAMS)


@functools.cache
def chosen(name):
    """The cohorts that a method is given: from all clients, and from those with one of them emptied, [1 + N, N]."""

    @jax.jit
    @jax.vmap
    def cohort(size):
        state, _ = run((CHOICES | REFUSED)[name], NOTED, problem.POPULATION._replace(size=size))
        return next(x for x in jax.tree.leaves(state, is_leaf=is_cohort) if is_cohort(x))

    return jax.tree.map(np.asarray, cohort(np.where(np.eye(CLIENTS + 1, CLIENTS, -1, bool), 0, SIZES)))


def is_cohort(x):
    return isinstance(x, Cohort)


def moved_by_one(name):
    """Whether a client counts twice, or another counts or trains differently if it is emptied."""
    cohorts = chosen(name)
    slot = cohorts.ids[..., None] == np.arange(CLIENTS)
    counts = np.sum(slot & (cohorts.weight > 0)[..., None], 1)
    steps = np.sum(slot * np.where(cohorts.weight > 0, cohorts.steps, 0)[..., None], 1)
    others = ~np.eye(CLIENTS, dtype=bool)
    differs = (counts[1:] != counts[:1]) | (steps[1:] != steps[:1])
    return bool(np.any(counts > 1) or np.any(differs & others))


@pytest.mark.parametrize(
    "name", cases("poisson", "deadline", further=[n for n in CHOICES if n not in ("poisson", "deadline")])
)
def test_one_client_does_not_decide_about_others(name):
    assert not moved_by_one(name)


@pytest.mark.parametrize("name", REFUSED)
def test_noise_refuses_clients_that_decide_about_others(name):
    method = algorithms.fedavg(SGD, summed_as=SUMS["gaussian"], client_map=lanes(1))
    with pytest.raises(ValueError, match="so no epsilon would hold"):
        jax.eval_shape(lambda: run(REFUSED[name], method, problem.POPULATION))


def test_cohorts_of_all_samplers_can_be_joined():
    samplers = [make(3, steps=STEPS) for make in (sampling.uniform, sampling.with_replacement, sampling.by_size)]
    samplers.append(availability.drop(samplers[0], 0.5))
    assert jax.eval_shape(lambda t: jax.lax.switch(t, samplers, problem.POPULATION, KEY, t), 0).ids.shape == (3,)


def test_correlated_noise_refuses_samplers_that_draw_a_client_again_too_soon():
    assert cancelling(CLIP, Z).apart == 2
    in_turns = sampling.in_turns(5, steps=STEPS)  # each client in every third round
    for sampler, apart, holds in ((in_turns, 3, True), (in_turns, 4, False), (SOME, 2, False), (SOME, 1, True)):
        drawn = jax.eval_shape(sampler, problem.POPULATION, KEY, jnp.int32(0)).drawn
        with contextlib.nullcontext() if holds else pytest.raises(ValueError, match="Use sampling.in_turns"):
            drawn.check(cancelling(CLIP, Z)._replace(apart=apart), SGD)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in REFUSED if name != "charging"])  # which acts in later rounds
def test_what_is_refused_does_let_one_client_decide(name):
    assert moved_by_one(name)


def all_sums():
    """All noisy sums side by side, told in the metrics and kept from the method, which is given zeros."""

    def of_each(call):
        return {name: call(name, one) for name, one in (SUMS | {"correlated": cancelling(CLIP, Z)}).items()}

    def decode(total, state, shared, clients, rows):
        sums = of_each(lambda name, one: one.decode(total[name], state[name], shared, clients, rows[name])[0])
        return jax.tree.map(jnp.zeros_like, sums["gaussian"]), state, {"sums": sums}

    return Summation(
        init=lambda message: of_each(lambda name, one: one.init(message)),
        prepare=lambda state, *given: of_each(lambda name, one: one.prepare(state[name], *given)),
        encode=lambda message, shared, client, row: of_each(
            lambda name, one: one.encode(message, shared, client, row[name])
        ),
        decode=decode,
        normalise_by=float(EXPECTED),
        apart=1,
    )


# They need the mean over the clients that report, or single messages.
NEED_MORE = {
    *("qfedavg", "afl", "scaffold", "fednova", "feddyn", "mime", "ifca", "fedbuff", "fedasync", "fedmd", "feddf"),
    *("flora", "fedit", "ffa_lora", "fedex_lora", "fedmatch", "local_only", "aggregator of the stack"),
    *("hetlora", "flexlora", "flora, by rank", "fedex_lora, by rank", "scaffold on LoRA", "fedgen"),
    *("fedcm", "fedspeed", "feddc", "fedexp", "fedvarp", "ccvr", "hierarchical", "fedproto"),
    *("fedpac", "fedamp", "cfl", "heterofl", "fedrolex", "fedrolex, random units", "fedgh", "fed_ga", "fpl"),
    *("fedosd", "diana", "adiana", "marina", "dasha", "ef21", "ef21_p", "scaffnew", "fedpub", "fedgta", "gcfl_plus"),
}
SUM = [name for name, (_, make) in METHODS.items() if "summed_as" not in getattr(make, "keywords", {})]
SUM.remove("fedgcn")  # which warns that its sums of features have no noise
SUM.remove("splitfed_v1")  # as do its activations


@pytest.mark.parametrize("name", sorted(NEED_MORE))
def test_methods_that_need_more_than_a_sum_refuse_noise(name):
    work, make = METHODS[name]
    with pytest.raises(ValueError, match="summed_as"):
        jax.eval_shape(make(work, summed_as=SUMS["gaussian"]).init, PARAMS)


@pytest.mark.parametrize(
    ("name", "choices"), cases(("fedavgm", ["poisson"]), further=[(n, CHOICES) for n in SUM if n not in NEED_MORE])
)
def test_one_client_moves_each_noisy_sum_by_its_clip_and_nothing_else(name, choices):
    work, make = METHODS[name]
    method = make(work, summed_as=all_sums(), client_map=lanes(1))
    start, program = jax.jit(method.init)(PARAMS), jax.jit(method.round)

    def after(cohort):
        state, metrics = program(start, cohort._replace(examples=problem.POPULATION.examples), KEY)
        model = getattr(state, "model", state)  # of a method whose server compresses
        return (model.params, model.server), metrics["sums"]

    for choice in choices:
        cohorts = [jax.tree.map(lambda x, i=i: x[i], chosen(choice)) for i in (0, 1, 4, 6)]
        (learnt, sums), *neighbours = map(after, cohorts)
        for other, others in neighbours:
            jax.tree.map(np.testing.assert_array_equal, other, learnt)
            for one in sums:
                moved = jax.tree.leaves(jax.tree.map(np.subtract, others[one], sums[one]))
                assert np.sqrt(sum(np.sum(x**2) for x in moved)) < 1.05 * CLIP


TINY = privacy.private_examples(SGD, clip=1e-6, noise=0.0, batch_size=4)
USE_MORE = {
    *("qfedavg", "afl", "ifca", "mime", "mimelite", "perfedavg", "perfedavg_fo", "perfedavg_hf", "pfedme", "fedmatch"),
    *("semifl, a threshold for each client and class", "fedkseed"),
}
A_USERS = "a method of a user's"
REFUSE = {"fedsam", "fedlc", "fedrs", "feddecorr", "fedspeed", "ccvr", "fedgen"}
REFUSE |= {"fedproto", "fedrod", "fedala", "fedpac", "heterofl", "fedgh", "fed_ga", "fpl", "fedewc", "fedpub", "fedgta"}
OTHER_WORK = {"splitfed_v1", "private examples", "fedema of BYOL"}
OTHER_WORK |= {"compressed_gd", "diana", "adiana", "marina", "dasha", "ef21", "ef21_p", "scaffnew"}
TRAIN = [name for name in SUM if name not in OTHER_WORK | USE_MORE | REFUSE]


def with_tiny_clip(name):
    """The method of a row, with DP-SGD that lets hardly anything of an example through."""
    work, make = METHODS[name]
    if name in ON_FACTORS or work is ON_NET:
        private = privacy.private_examples(work, clip=1e-6, noise=0.0, batch_size=5 if name in ON_FACTORS else 4)
        return make(private, client_map=lanes(1))
    return make(TINY, client_map=lanes(1))


@pytest.mark.parametrize("name", sorted(REFUSE))
def test_methods_of_the_builder_that_read_examples_beside_the_loss_refuse_noise_for_them(name):
    with pytest.raises(ValueError, match="which DP-SGD does not protect"):
        method = with_tiny_clip(name)
        jax.eval_shape(lambda: method.round(method.init(PARAMS), cohort_of([3], TINY), KEY))


@pytest.mark.parametrize("name", sorted(USE_MORE))
def test_methods_that_use_examples_otherwise_refuse_noise_for_them(name):
    with pytest.raises(ValueError, match="which DP-SGD does not protect"):
        METHODS[name][1](TINY)


@pytest.mark.parametrize("name", cases(A_USERS, further=[name for name in TRAIN if name != A_USERS]))
def test_an_example_acts_by_its_clipped_gradients_alone(name):
    method = with_tiny_clip(name)
    cohort, start, program = cohort_of([3, 0, 5, 9, 1], TINY), method.init(PARAMS), jax.jit(method.round)
    row, other = int(SIZES[:3].sum()) + 1, jax.tree.map(np.array, cohort.examples)
    other["x"][row], other["y"][row] = -30.0, (other["y"][row] + 1) % 3
    states = [program(start, cohort._replace(examples=x), KEY)[0] for x in (cohort.examples, other)]
    problem.close(*states, tolerance=1e-3)


def test_noise_for_examples_refuses_clients_chosen_by_their_loss():
    method = algorithms.fedavg(TINY, client_map=lanes(1))
    with pytest.raises(ValueError, match="comparing their losses, so no epsilon would hold"):
        jax.eval_shape(lambda: run(REFUSED["power_of_choice"], method, problem.POPULATION))
    assert jax.eval_shape(lambda: run(REFUSED["tiers"], method, problem.POPULATION))


def centred(w, batch, key):
    """A loss that normalises by the batch."""
    return problem.loss(w, batch | {"x": batch["x"] - jnp.mean(batch["x"], 0, keepdims=True)}, key)


COMPARING = {
    "contrastive": unlabelled.simclr(problem.logits, lambda key, x: x),
    "normalising": centred,
}


@pytest.mark.parametrize("loss", COMPARING)
def test_noise_for_examples_refuses_a_loss_that_compares_them(loss):
    work = privacy.private_examples(
        local.sgd(COMPARING[loss], optax.sgd(0.1), batch_size=4), clip=1.0, noise=1.0, batch_size=4
    )
    method = algorithms.fedavg(work, client_map=lanes(1))
    with pytest.raises(ValueError, match="private_examples.work.: examples of a batch influence each other"):
        jax.eval_shape(method.round, method.init(PARAMS), cohort_of([3], work), KEY)


def test_an_optimizer_that_needs_the_loss_of_private_examples_is_refused():
    work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.polyak_sgd(), batch_size=1)
    method = algorithms.fedavg(privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=1), client_map=lanes(1))
    with pytest.raises(ValueError, match="its optimizer reads the loss"):
        jax.eval_shape(method.round, method.init(0.0), cohort_of([0], work)._replace(examples=np.ones(9)), KEY)


UPLINK = privacy.local_gaussian(clip=1.0, noise=1.0)


@pytest.mark.parametrize(
    "name", ["afl", "fednova", "ifca", "mime", "mimelite", "qfedavg", "scaffold", "feddc", "fedproto"]
)
def test_noise_at_a_client_refuses_methods_that_send_more_than_it_sees(name):
    work, make = METHODS[name]
    with pytest.raises(ValueError, match="clients send .*, so privacy.local_gaussian"):
        make(work, uplink=UPLINK).init(PARAMS)


def test_noise_at_a_client_refuses_the_features_that_ccvr_sends_after_training():
    with pytest.raises(ValueError, match="statistics of their features after training, so privacy.local_gaussian"):
        algorithms.ccvr(SGD, uplink=UPLINK).init(PARAMS)


def test_error_feedback_refuses_noise_that_it_would_take_back():
    link = compress.error_feedback(optax.chain(UPLINK, compress.top_k(0.5)))
    with pytest.raises(ValueError, match="cancel the noise of earlier ones"):
        jax.eval_shape(lambda: link.update(PARAMS, link.init(PARAMS), key=KEY))
    before = optax.chain(UPLINK, compress.error_feedback(compress.top_k(0.5)))
    assert jax.eval_shape(lambda: before.update(PARAMS, before.init(PARAMS), key=KEY))
