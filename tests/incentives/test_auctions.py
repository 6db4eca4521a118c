"""No false bid gains, no client loses, and payments stay within the budget."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases

from jfed import algorithms, availability, compress, experiment, incentives, local, report, run, sampling
from jfed.clients import vectorised
from jfed.core import Algorithm

DRAWS, SIZE, FALSE_BIDS = 2000, 8, 7
BUDGET = 3.0
SHARES = jax.jit(incentives.proportional_share(BUDGET))
SLACK = 1e-4  # float32


def greedy(bids, values):
    """Buys by price while the bids fit into the budget, and pays the most that each could have asked for."""

    def chosen_at(bids):
        order = jnp.argsort(bids / values)
        fits = jnp.cumsum(bids[order]) <= BUDGET
        return jnp.zeros(SIZE, bool).at[order].set(jnp.cumprod(fits).astype(bool))

    tries = jnp.linspace(0.0, BUDGET, 151)
    wins = jax.vmap(lambda i: jax.vmap(lambda bid: chosen_at(bids.at[i].set(bid))[i])(tries))(jnp.arange(SIZE))
    critical = jnp.max(jnp.where(wins, tries[None], 0.0), 1)
    chosen = chosen_at(bids)
    return incentives.Bought(chosen, jnp.where(chosen, jnp.maximum(critical, bids), 0.0))


RULES = {
    "proportional_share": (incentives.proportional_share(BUDGET), {"truthful", "budget"}),
    "vcg": (incentives.vcg(3), {"truthful"}),
    "highest_scores": (incentives.highest_scores(3), set()),
    "greedy, critical payments": (greedy, {"truthful"}),
}


def broken(auction):
    """Which promises an auction breaks, over many random draws of costs, values and false bids."""

    def one(drawn):
        costs, values, lies = drawn
        honest = auction(costs, values)
        gain = jnp.where(honest.chosen, honest.payments - costs, 0.0)

        def lied(i, bid):
            bought = auction(costs.at[i].set(bid), values)
            return jnp.where(bought.chosen[i], bought.payments[i] - costs[i], 0.0) - gain[i]

        by_lying = jax.vmap(lambda bids: jax.vmap(lied)(jnp.arange(SIZE), bids))(lies)
        return jnp.max(by_lying), jnp.min(gain), jnp.sum(honest.payments)

    draws = 100 if auction is greedy else DRAWS
    rng = np.random.default_rng(0)
    costs, values = rng.uniform(0.01, 1.2, (draws, SIZE)), rng.uniform(0.2, 2.0, (draws, SIZE))
    lies = costs[:, None] * rng.uniform(0.1, 3.0, (draws, FALSE_BIDS, SIZE))
    more, least, paid = map(np.asarray, jax.jit(jax.vmap(one))((costs, values, lies)))
    slack = 0.03 if auction is greedy else SLACK  # its payments are found on a grid
    found = {
        "truthful": more.max() > slack,
        "no loss": least.min() < -SLACK,
        "budget": paid.max() > BUDGET + SLACK,
    }
    return {name for name, wrong in found.items() if wrong}


@pytest.mark.parametrize("rule", cases(*list(RULES)[:2], further=list(RULES)[2:]))
def test_an_auction_keeps_its_promises_and_no_others(rule):
    auction, promises = RULES[rule]
    assert broken(auction) == {"truthful", "budget"} - promises


def test_proportional_share_is_singers_rule():
    rng = np.random.default_rng(0)
    for _ in range(20):
        costs, values = rng.uniform(0.1, 2, 6), rng.uniform(0.5, 2, 6)
        order = np.argsort(costs / values)
        k = 0
        while k < 6 and costs[order[k]] / values[order[k]] <= BUDGET / values[order[: k + 1]].sum():
            k += 1
        next_ = np.inf if k == 6 else costs[order[k]] / values[order[k]]
        price = min(BUDGET / values[order[:k]].sum(), next_)
        found = jax.device_get(SHARES(costs, values))
        assert set(np.flatnonzero(found.chosen)) == set(order[:k])
        np.testing.assert_allclose(found.payments[order[:k]], price * values[order[:k]], rtol=1e-5)


@pytest.mark.parametrize(
    ("bids", "payments"),
    [([1.5, 1.5, 1.5], [1.5, 1.5, 0]), ([0, 0], [1.5, 1.5]), ([np.inf, 1], [0, 3]), ([4, 5], [0, 0])],
)
def test_ties_gifts_and_impossible_bids(bids, payments):
    found = SHARES(np.array(bids, float), np.ones(len(bids)))
    assert found.payments.tolist() == payments and found.chosen.tolist() == [x > 0 for x in payments]


def test_absent_clients_are_not_paid_and_one_drawn_twice_bids_once():
    work = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4)
    cohort = problem.cohort_of([4, 4, 7, 9], work)
    cohort = cohort._replace(steps=cohort.steps.at[3].set(0), weight=cohort.weight.at[3].set(0.0))
    bids = jnp.full(12, 1.6).at[9].set(0.1).at[7].set(2.9)
    method = Algorithm(lambda params: params, lambda state, cohort, key: (cohort.weight, {}), lambda state: state)
    paid = incentives.paying(method, incentives.proportional_share(3.0), bids=bids, values=jnp.ones(12))
    trained, metrics = jax.jit(paid.round)((), cohort, jax.random.key(0))
    np.testing.assert_allclose(metrics["paid"], [2.9, 0, 0, 0], rtol=1e-6)
    assert np.flatnonzero(trained).tolist() == [0, 1]  # both slots of client 4
    with pytest.raises(ValueError, match="one for each client"):
        incentives.paying(method, incentives.vcg(1), bids=2.0)


def test_what_counts_or_times_clients_is_put_inside_an_auction():
    work = local.gradient(problem.loss)
    paid = incentives.paying(algorithms.fedavg(work, client_map=vectorised()), incentives.vcg(1), bids=jnp.ones(12))
    for outer in (
        availability.timed(paid, availability.exponential(1.0)),
        algorithms.compressed_downlink(paid, compress.scaled_sign(), num_clients=12),
    ):
        with pytest.raises(ValueError, match="Put incentives.paying around"):
            jax.eval_shape(outer.round, outer.init(problem.PARAMS), problem.cohort_of([4, 7], work), jax.random.key(0))


def test_a_buyer_samples_the_clients_that_it_bought():
    work = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4)
    rule, everyone = incentives.proportional_share(9.0), sampling.full(steps=work.steps)
    sampler = incentives.buyer(everyone, rule, bids=np.arange(12.0), values=jnp.ones(12))  # 0 to 2 ask for 0, 1 and 2
    cohort = jax.jit(sampler)(problem.POPULATION, jax.random.key(0), 0)
    assert np.flatnonzero(cohort.weight).tolist() == np.flatnonzero(cohort.size).tolist() == [0, 1, 2]


def test_every_type_takes_its_own_contract():
    rng = np.random.default_rng(1)
    for _ in range(200):
        types, efforts = np.cumsum(rng.uniform(0.1, 1, 5)), np.cumsum(rng.uniform(0, 1, 5))
        gain = incentives.contracts(types, efforts)[None] - efforts[None] / types[:, None]  # [type, contract]
        assert np.all(np.diag(gain) >= gain.max(1) - 1e-12) and abs(gain[0, 0]) < 1e-12
    with pytest.raises(ValueError, match="efforts"):
        incentives.contracts([1.0, 2.0], [2.0, 1.0])


@pytest.mark.slow
def test_a_round_trains_the_clients_that_were_bought(tmp_path):
    work = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4)
    plain, everyone = algorithms.fedavg(work, client_map=vectorised()), sampling.full(steps=work.steps)
    bids = np.arange(12.0)
    rule = incentives.proportional_share(9.0)
    key, params = jax.random.key(0), problem.PARAMS
    expected, _ = run.scan_rounds(
        plain, sampling.schedule([[0, 1, 2]], steps=work.steps), problem.POPULATION, plain.init(params), key, rounds=2
    )
    values = jnp.ones(12)  # clients 0 to 2 ask for 0, 1 and 2, and get 3 each
    sampler = incentives.buyer(everyone, rule, bids=bids, values=values)
    found, log = run.scan_rounds(plain, sampler, problem.POPULATION, plain.init(params), key, rounds=2)
    problem.close(found.params, expected.params)
    assert np.flatnonzero(log["traffic"].down[0]).tolist() == [0, 1, 2]
    paid = incentives.paying(plain, rule, bids=lambda cohort: cohort.ids.astype(float), values=values)
    folder = report.open_run(tmp_path / "run", {})
    rows = [row for row, _ in experiment.record(folder, paid, everyone, problem.POPULATION, params, key, rounds=2)]
    assert [row["paid"] for row in rows] == pytest.approx([9.0, 18.0])
