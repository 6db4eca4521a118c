"""Parts of a frozen model: what they compute, and that methods see nothing else."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models

from jfed import (
    algorithms,
    checkpoint,
    clients,
    compress,
    core,
    data,
    gossip,
    local,
    mesh,
    models,
    parallel,
    privacy,
    run,
    sampling,
    tree,
)
from jfed.experiment._described import described
from jfed.models.published import forward

KEY = jax.random.key(0)
PARTS = {
    "lora": lambda model, params: models.lora(model, params, at="all"),
    "adapters": models.adapters,
    "biases": lambda model, params: models.only(model, params, "bias"),
    "a block": lambda model, params: models.only(model, params, "block_1"),
    "dual adapters": lambda model, params: models.together(
        shared=models.lora(model, params, rank=2), own=models.lora(model, params, rank=3, alpha=1.0, trains="norm")
    ),
}


@pytest.mark.parametrize("kind", PARTS)
def test_a_part_starts_at_the_published_model_and_merges_into_it(kind):
    (model, whole), (x, kept) = tiny_models.load("gpt2"), tiny_models.expected("gpt2")
    part = PARTS[kind](model, whole)
    apply, params = jax.jit(part.apply), tiny_models.trained(part)
    tiny_models.assert_same_logits(apply(jax.jit(part.init)(KEY), x)[0], kept["logits"][0])
    found = np.asarray(apply(params, x))
    assert np.abs(found[0] - kept["logits"][0]).max() > 0.01
    tiny_models.assert_same_logits(jax.jit(lambda params: model.apply(part.merged(params), x))(params), found)


def test_factors_are_scaled_by_alpha_over_the_rank_in_any_model():
    part = models.lora(models.from_pair(None, problem.logits), problem.PARAMS, rank=2, alpha=6)
    params, x = tiny_models.trained(part), problem.examples_of(0)["x"]
    wanted = x @ (problem.PARAMS["w"] + 3 * params["w"]["a"] @ params["w"]["b"]) + problem.PARAMS["b"][None]
    problem.close(part.apply(params, x), wanted)


def test_a_soft_prompt_of_embeddings_is_a_text_before_the_text():
    (model, whole), (x, kept) = tiny_models.load("llama"), tiny_models.expected("llama")
    prompt = {"embed": {"prompt": whole["embed"]["tokens"]["embedding"][x[0, :3]]}}
    part = models.soft_prompt(model, whole, length=3)
    assert jax.tree.map(jnp.shape, part.init(KEY)) == jax.tree.map(jnp.shape, prompt)
    tiny_models.assert_same_logits(jax.jit(part.apply)(prompt, x[:1, 3:]), kept["logits"][:1, 3:])


def test_dropout_of_factors_leaves_the_frozen_model_alone():
    (model, whole), (x, kept) = tiny_models.load("gpt2"), tiny_models.expected("gpt2")
    part = models.lora(model, whole, dropout=1.0)
    tiny_models.assert_same_logits(jax.jit(part.apply)(tiny_models.trained(part), x, KEY)[0], kept["logits"][0])


def test_a_new_head_is_trained_beside_a_part_in_float32():
    model, whole = tiny_models.load("distilbert", classes=3, dtype=jnp.bfloat16)
    params = jax.eval_shape(models.lora(model, whole).init, KEY)
    assert sorted(params) == ["block_0", "block_1", "head"] and sorted(params["block_0"]) == ["query", "value"]
    assert {x.dtype.name for x in jax.tree.leaves(params)} == {"float32"}
    assert "head" not in jax.eval_shape(models.lora(model, whole, trains=()).init, KEY)
    assert "head/out/kernel" in models.only(model, whole, "bias").trains


def test_a_small_change_of_a_matrix_in_bfloat16_is_not_rounded_away():
    layer = {"kernel": jnp.array([[1.0], [-1.0]], jnp.bfloat16)}
    factors = forward.Factors(jnp.zeros((2, 1)), jnp.zeros((1, 1)), jnp.full((2, 1), 2.0**-12), 2.0, 0.0)
    assert forward.dense(layer | {"factors": (factors,)}, jnp.ones((1, 2), jnp.bfloat16)) == 2.0**-10


def test_a_comparison_does_not_resume_with_another_frozen_model():
    model, whole = tiny_models.load("gpt2")
    same, again, other = (described(models.lora(model, optax.tree.scale(x, whole))) for x in (1.0, 1.0, 0.5))
    assert same == again != other


def test_clients_that_train_at_once_hold_no_copy_of_a_frozen_matrix():
    (model, whole), (x, _) = tiny_models.load("gpt2"), tiny_models.expected("gpt2")
    part = models.lora(model, whole, rank=2, at="mlp_in")
    gradient = jax.grad(lambda params: models.cross_entropy(part)(params, {"x": x[:, :5], "y": x[:, :5]}).sum())
    seven = jax.tree.map(lambda x: jnp.stack([x] * 7), tiny_models.trained(part))
    program = str(jax.make_jaxpr(jax.vmap(gradient))(seven))
    assert "[7,16,2]" in program and "[7,16,24]" not in program and "[7,24,16]" not in program


@pytest.mark.slow
def test_messages_and_checkpoints_hold_the_factors_alone(tmp_path):
    part = models.lora(*tiny_models.load("gpt2"))
    texts = data.read_texts(
        [{"text": "to be", "who": i} for i in range(3)], data.tokenizer(part.model.folder), length=8
    )
    population = data.population(texts.examples, [1, 2])
    work = local.sgd(models.cross_entropy(part), optax.adam(0.01), batch_size=2)
    method = algorithms.fedavg(work, client_map=clients.on_cores(clients.lanes(1), 2))
    state, history = run.scan_rounds(
        method, sampling.full(steps=work.steps), population, method.init(part.init(KEY)), KEY, rounds=3
    )
    factors = 2 * 2 * (16 * 8 + 8 * 16) * 4
    assert np.all(np.diff(history["loss"]) < 0)
    assert np.unique([history["traffic"].up, history["traffic"].down]).tolist() == [factors]
    assert tree.nbytes(state) == factors + 4
    checkpoint.save(tmp_path, 3, state)
    problem.close(checkpoint.restore(tmp_path, state)[1], state, 0)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda model, params: models.lora(model, params, at="q_proj"),
            "no matrix that LoRA can adapt has this name in its path. Choose among.*query",
        ),
        (lambda model, params: models.lora(model, params, at=lambda path: False), "selects no matrix"),
        (lambda *_: models.cross_entropy(tiny_models.load("dinov2")[0])((), {"x": 0}), "load it with classes="),
        (lambda model, params: models.only(model, params, ()), "selects no parameter"),
        (lambda model, params: models.lora(models.lora(model, params), params), "models.together"),
        (lambda model, params: models.adapters(models.two_nn(), params), "models.pretrained"),
        (lambda model, params: models.lora(models.two_nn(), params, dropout=0.1), "Remove the dropout argument"),
        (
            lambda model, params: models.lora(model, params).apply(params, None),
            "the params contain block_0/attention_out/bias, which this PEFT module does not train",
        ),
        (lambda *given: models.lora(*given).merged(models.lora(*given, rank=4).init(KEY)), r"\(16, 4\) in the params"),
        (
            lambda *given: models.together(a=models.only(*given, "bias"), b=models.only(*given, "norm")),
            "two of the PEFT modules both train",
        ),
    ],
)
def test_mistakes_name_their_cure(make, words):
    with pytest.raises(ValueError, match=words):
        make(*tiny_models.load("gpt2"))


def federated(make, **options):
    def made(loss, population, several):
        work = local.sgd(loss, optax.sgd(0.05), batch_size=2)
        method = make(work, client_map=clients.lanes(3 if several else 1), **options)
        return method, core.make_cohort(population, jnp.arange(4), steps=work.steps)

    return made


def diloco(loss, population, several):
    workers = mesh.make((4,), ("workers",)) if several else 4
    return parallel.diloco(loss, inner=optax.sgd(0.05), workers=workers, steps=1), population.examples


METHODS = {
    "fedavg": federated(algorithms.fedavg),
    "scaffold": federated(algorithms.scaffold, num_clients=4),
    "fedadam": federated(algorithms.fedadam, learning_rate=0.01),
    "top-k": federated(algorithms.fedavg, uplink=compress.error_feedback(compress.top_k(0.1)), num_clients=4),
    "noise": federated(algorithms.fedavg, summed_as=privacy.gaussian(clip=0.1, noise=0.01, clients=4)),
    "fedsa": federated(algorithms.partially_local, is_local=lambda path: path.endswith("/b"), num_clients=4),
    "flora": federated(algorithms.flora, ranks=[1, 2, 4, 8]),
    "fedkseed": federated(algorithms.fedkseed, seeds=8, epsilon=0.01),
    "dpsgd": federated(lambda work, **how: gossip.dpsgd(work, gossip.topology.ring(4), **how)),
    "diloco": diloco,
}


@pytest.mark.parametrize("name", [pytest.param(x, marks=() if x == "diloco" else pytest.mark.slow) for x in METHODS])
@pytest.mark.slow
def test_a_method_trains_the_factors_of_a_published_model_alike_however_its_clients_run(name):
    part = models.lora(*tiny_models.load("gpt2"), alpha=4.0 if name == "fedkseed" else 16.0)
    examples = data.read_texts(["to be", "or not"] * 4, data.tokenizer(part.model.folder), length=8).examples
    loss, first, ends = models.cross_entropy(part), part.init(KEY), []
    for several in (False, True):
        method, cohort = METHODS[name](loss, data.population(examples, [2] * 4), several)
        state, one_round = method.init(first), jax.jit(method.round)
        for t in range(3):
            state, _ = one_round(state, cohort, jax.random.fold_in(KEY, t))
        assert one_round._cache_size() == 1
        ends.append(jax.device_get(method.params(state)))
    problem.close(*ends, 1e-3)
    assert jax.jit(loss)(ends[0], examples).mean() < jax.jit(loss)(first, examples).mean()
