"""The builder's functions around steps, phases, selection and tests agree with plain loops, and slips are named."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import plain_net
from helpers.plain_net import FIRST, IN_HEAD, PARAMS, RATE, WORK, check_close, vector
from helpers.small_comparisons import compared
from methods import KEY
from problem import NET, SIZES, cohort_of, examples_of

from jfed import algorithms, local, models, poisoning, privacy, tree
from jfed.clients import lanes

build = functools.partial(algorithms.build, client_map=lanes(1))
sub = optax.tree.sub
LOSS = models.cross_entropy(NET)
DECAYING = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE))
PRIVATE = privacy.private_examples(WORK, clip=1.0, noise=1.0, batch_size=4)
NOISE = privacy.gaussian(clip=1.0, noise=1.0, clients=4)


def one_round(method, work=WORK, ids=(3,)):
    return method.round(method.init(PARAMS), cohort_of(list(ids), work), KEY)


def descend(mean, params, state, server):
    return sub(params, mean), state


def frozen_head(batch, params, context):
    return params | {"head": batch.params["head"]}, context


def adding_up_losses(work, **functions):
    """The context is the sum of the batches' losses so far, and the head is frozen."""
    return build(
        work,
        NET,
        num_clients=12,
        memory=lambda params: 0.0,
        begin=lambda got, client: (got, client.memory),
        after_step=lambda batch, w, total: frozen_head(batch, w, total + jnp.mean(batch.loss, where=batch.real)),
        up=lambda first, last, total, client: (sub(first, last), total),
        **functions,
    )


def test_steps_know_their_number_pass_on_a_context_and_are_masked_after_weight_decay():
    work = local.sgd(LOSS, DECAYING, batch_size=4, epochs=2)
    method = adding_up_losses(work, loss=lambda batch, total: batch.loss * (1 + batch.step) / (1 + total))
    w, total = FIRST, 0.0
    for _, key, state, _ in plain_net.rounds(method, [[0], [0]]):
        for t, (x, y) in enumerate(plain_net.batches(key, 0)):
            direction = plain_net.gradient(w, x, y) * (1 + t) / (1 + total) + 0.1 * w
            w, total = w - RATE * direction * ~IN_HEAD, total + plain_net.loss(w, x, y)
        check_close(vector(state.params), w)
        check_close(state.memory[0], total)


@pytest.mark.slow
def test_after_step_runs_once_a_pass_of_full_batch_training():
    work = local.full_batch(LOSS, optax.sgd(RATE), epochs=2, chunk_size=5)
    method = build(work, after_step=lambda batch, w, context: (optax.tree.scale(0.5, w), context))
    w = FIRST
    for _ in range(2):
        w = (w - RATE * plain_net.gradient(w, **examples_of(3))) / 2
    check_close(vector(one_round(method, work)[0].params), w)


@pytest.mark.slow
def test_after_step_sees_the_batches_of_an_attacker_that_takes_more_steps():
    work = poisoning.malicious(WORK, poisoning.attackers([3]), poisoning.Attack(steps=lambda steps, _: 2 * steps))
    longer = local.sgd(LOSS, optax.sgd(RATE), batch_size=4, epochs=4)
    check_close(*(one_round(adding_up_losses(one), one)[0].memory for one in (work, longer)))


@pytest.mark.slow
def test_dp_sgd_takes_a_mask_after_its_noise():
    moved = vector(one_round(build(PRIVATE, after_step=frozen_head))[0].params) != FIRST
    np.testing.assert_array_equal(moved, ~IN_HEAD)


@pytest.mark.slow
def test_further_phases_have_their_own_context_steps_and_state_of_the_optimizer():
    work = local.sgd(LOSS, optax.sgd(RATE, momentum=0.5), batch_size=12, epochs=2)
    method = build(
        work,
        begin=lambda got, client: (client.train(got, {"scale": 0.5}, steps=3), {"scale": 1.0, "got": got}),
        loss=lambda batch, context: context["scale"] * batch.loss,
        up=lambda first, last, context, client: sub(context["got"], client.train(last, {"scale": 2.0})),
    )
    w = FIRST
    for scale, steps in [(0.5, 3), (1.0, 2), (2.0, 2)]:
        velocity = 0.0
        for _ in range(steps):
            velocity = 0.5 * velocity + scale * plain_net.gradient(w, **examples_of(3))
            w = w - RATE * velocity
    check_close(vector(one_round(method, work)[0].params), w)


@pytest.mark.slow
def test_each_phase_draws_other_batches():
    def up(first, last, early, client):
        return sub(first, last), [early, last, client.train(first), client.train(first)]

    method = build(WORK, memory=lambda w: [w] * 4, begin=lambda w, client: (w, client.train(w)), up=up, num_clients=12)
    assert len({tuple(vector(w).round(4)) for w in tree.take(one_round(method)[0].memory, 3)}) == 4


def least_used(cohort, params, uses, server):
    chosen = jnp.arange(len(cohort.ids)) == jnp.argmin(uses[cohort.ids])
    return chosen, uses.at[cohort.ids].add(chosen)


def with_norm(mean, params, state, server):
    return sub(params, mean), state, {"norm": optax.tree.norm(mean)}


@pytest.mark.slow
def test_the_servers_state_selects_clients_and_enters_the_tested_model_and_update_has_metrics():
    method = build(
        WORK,
        state=lambda params: jnp.zeros(12),
        select=least_used,
        update=with_norm,
        tested_model=lambda params, uses: optax.tree.scale(uses.sum(), params),
    )
    w = FIRST
    for t, (ids, key, state, metrics) in enumerate(plain_net.rounds(method, [[3, 0]] * 3)):
        before, w = w, plain_net.trained(w, key, ids[t % 2])
        check_close(vector(method.params(state)), (t + 1) * w)
        check_close(metrics["server"]["norm"], np.linalg.norm(w - before))
        sent = plain_net.MODEL_BYTES * (np.arange(2) == t % 2)
        plain_net.check_bytes(metrics, up=sent, down=sent)
    assert np.isnan(method.round(state, cohort_of([12, 12], WORK), key)[1]["server"]["norm"])


def test_selection_is_refused_under_user_level_dp():
    method = build(WORK, state=lambda params: jnp.zeros(12), select=least_used, update=descend, summed_as=NOISE)
    with pytest.raises(ValueError, match="select"):
        jax.eval_shape(lambda: one_round(method))


@pytest.mark.slow
def test_metrics_do_not_show_under_user_level_dp_that_no_client_reported():
    assert one_round(build(WORK, update=with_norm, summed_as=NOISE), ids=[12])[1]["server"]["norm"] > 0


@pytest.mark.slow
def test_metrics_of_update_reach_a_comparison(tmp_path):
    def counting(work, **options):
        return build(work, update=lambda *given: (*descend(*given), {"round": given[3].round}), **options)

    result = compared([counting, "fedavg"], tmp_path, tune={"learning_rate": [0.1, 0.2]})
    assert result.final("counting", metric="server_round") == 3


def test_first_states_get_keys_that_differ_by_initial_model_and_not_by_its_rounding():
    def drawn(params, key):
        return jax.random.key_data(key)

    init = jax.jit(build(WORK, state=drawn, memory=drawn, up=print, update=descend, num_clients=1).init)
    one, other = np.random.default_rng(0).normal(size=(2, 64)).astype(np.float32)
    first, rounded, second = map(init, (one, one * 1.000001, other))
    np.testing.assert_array_equal(first.server, rounded.server)
    assert len({str(key) for state in (first, second) for key in (state.server, state.memory[0])}) == 4
    assert build(WORK, state=lambda params, key=7.0: key, update=descend).init(one).server == 7


@pytest.mark.slow
def test_a_client_with_a_negative_weight_in_a_share_is_dropped():
    method = build(
        WORK,
        state=lambda params: 0.0,
        up=lambda first, last, context, client: algorithms.Share(1.0 * client.size, client.id - 1.0),
        update=lambda mean, params, state, server: (params, mean.value),
    )
    state, metrics = one_round(method, ids=[3, 0])
    check_close([state.server, metrics["dropped"]], [SIZES[3], 1])


def test_a_model_that_is_sent_as_an_update_is_refused():
    with pytest.raises(ValueError, match="it sends the trained model"):
        jax.eval_shape(lambda: one_round(build(WORK, up=lambda first, last, context, client: last)))


def test_a_misspelt_function_is_named():
    with pytest.raises(TypeError, match=r"build.*'loss_fn'. Do you mean loss\?"):
        build(WORK, loss_fn=print)


SLIPS = {
    "without `begin` clients train all of it": {"down": lambda w, state, i: (w, 1.0)},
    "begin.: its first result has a different structure": {"begin": lambda got, client: (None, got)},
    "begin.: it returned a NoneType": {"begin": lambda got, client: None},
    "this batch has no parameters": {"begin": lambda w, c: (w, c.fold(lambda n, batch: n + batch.logits.sum(), 0.0))},
    "gradient_term.: its result has nothing for .'body'": {"gradient_term": lambda g, w, _: {"head": w["head"]}},
    "after_step.: it returned a dict": {"after_step": lambda batch, w, context: w},
    "batch.step counts local steps": {"begin": lambda w, client: (w, client.sum(lambda batch: batch.step))},
    "their length is not known": {"after_step": frozen_head, "path_length": True, "up": print},
    "one number for each name": {"update": lambda mean, w, state, server: (w, state, {"mean": mean})},
    "a bool for each of the 1 slots": {"select": lambda cohort, w, state, _: (cohort.ids, state), "update": descend},
    "shares the server's state": {"select": least_used},
    "reads the examples of its batch, which DP-SGD": {"work": PRIVATE, "after_step": lambda batch, *_: batch.loss},
    "beyond the work's epochs, which DP-SGD": {"work": PRIVATE, "begin": lambda w, client: (client.train(w), w)},
}


@pytest.mark.parametrize("words", SLIPS)
def test_an_error_names_the_slip(words):
    with pytest.raises(ValueError, match=words):
        jax.eval_shape(lambda: one_round(build(**{"work": WORK, "model": NET} | SLIPS[words])))
