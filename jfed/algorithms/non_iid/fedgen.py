"""FedGen: the server learns a generator of features from the clients' heads, and clients distil from it.

Zhu et al. 2021, arXiv:2105.10056, as in the authors' code, with its values for MNIST.

Notation: G(y) features generated for the label y, h a client's head, p its prediction for an example, CE the
cross-entropy; n_iy the examples of class y at client i, n_y their sum over the round; C clients in the cohort, K
classes, B labels in a batch, Z noise values; alpha, beta.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, models, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, Server, Stack, build
from jfed.algorithms.non_iid._generator import (
    Generator,
    Weights,
    generate,
    generate_in_training,
    new_generator,
    similarity,
)
from jfed.core import Algorithm, ClientWork, Tree

_GENERATE = 2**31 - 4  # the stream of a batch's key that generates features; the model draws from the key itself
_LEAST_WEIGHT = 1e-4  # to which alpha and beta are annealed
_WEIGHT_DECAY = 0.01


class GeneratorState(NamedTuple):
    """What the server of FedGen keeps."""

    generator: Generator
    optimizer: optax.OptState


class _Distillation(NamedTuple):
    """What a client's loss needs in one round."""

    generator: Generator
    alpha: jax.Array
    beta: jax.Array


@declare.method("FedGen", paper="Zhu et al. 2021, arXiv:2105.10056")
def fedgen(
    work: ClientWork,
    model: Any,
    *,
    alpha: float = 10.0,
    beta: float = 10.0,
    annealing: float = 0.98,
    diversity: float = 1.0,
    generator_rate: float = 3e-4,
    generator_steps: int = 50,
    generator_batch: int = 32,
    generator_noise: int = 32,
    generator_hidden: int = 256,
    **options: Any,
) -> Algorithm:
    """FedGen: FedAvg whose clients descend `loss + alpha CE(h(G(y')), y') + beta KL(softmax h(G(y)) || p)`.

    Each example adds one label y', drawn from all classes. The teacher in the last term has no gradient, and the first
    round has neither term. Clients also send their label counts, and receive the generator. After each round the server
    trains G by Adam with weight decay 0.01 on `sum_i n_iy / n_y CE(h_i(G(y)), y)` plus a diversity loss, for labels y
    drawn from the classes of the round's clients. All runs start from the same generator.

    The authors' code counts the labels in a client's batches, starting at 1, and not in all its examples. It drops both
    terms after 20 local steps, which are all that its experiments take; here they act in every step. It also
    multiplies alpha by 32 / batch size; for batches of another size than 32, give that product as `alpha`. Its
    generator's loss averages the weights `n_iy / n_y` over the batch by a broadcast; here each label has its own. Its
    clients' learning rate decays by 0.99 a round.

    These losses come from that code. The paper's equation 4 has no weights by label: it takes the cross-entropy of the
    heads' mean logits. Its equation 5 has no KL term, and both draw labels in proportion to their counts.

    Args:
      work: the local training.
      model: the classifier of the work's loss, whose head is a dense layer.
      alpha: the weight of the generated examples.
      beta: the weight of the distillation; the authors take 1 for EMNIST.
      annealing: each round multiplies `generator_rate` by it, and `alpha` and `beta` until they reach 0.0001.
      diversity: the weight of the loss that makes different noise give different features.
      generator_rate: Adam's learning rate.
      generator_steps: Adam's steps in a round.
      generator_batch: labels in such a step.
      generator_noise: Z, the uniform noise values that G reads beside a label.
      generator_hidden: the units of its hidden layer.
      **options: those of `federated`, except `server`, `aggregator`, `summed_as` and `normalise_by`.

    Returns:
      The method. The field `server` of its state is a `GeneratorState`.
    """
    _validate.at_least_zero("fedgen", "alpha", alpha, "10 is usual")
    _validate.at_least_zero("fedgen", "beta", beta, "1 to 10 are usual")
    _validate.within("fedgen", "annealing", annealing, 0.0, 1.0, "0.98 is usual")
    _validate.at_least_zero("fedgen", "diversity", diversity, "1 is usual")
    _validate.positive("fedgen", "generator_rate", generator_rate, "0.0003 is usual")
    _validate.at_least_one("fedgen", "generator_steps", generator_steps, "50 is usual")
    _validate.whole_number("fedgen", "generator_batch", generator_batch, "32 is usual", low=2)
    _validate.at_least_one("fedgen", "generator_noise", generator_noise, "32 is usual")
    _validate.at_least_one("fedgen", "generator_hidden", generator_hidden, "256 is usual")
    adam = optax.chain(optax.add_decayed_weights(_WEIGHT_DECAY), optax.scale_by_adam())

    def state(params: Tree) -> GeneratorState:
        kernel = models.dense_head(model, params).kernel
        features, classes = kernel.shape
        sizes = generator_noise + classes, generator_hidden, features
        generator = new_generator(jax.random.key(0), *sizes, tree.wide_dtype(kernel))
        return GeneratorState(generator, adam.init(generator.weights))

    def begin(got: tuple[Tree, Generator], client: Client) -> tuple[Tree, _Distillation]:
        params, generator = got

        def annealed(weight: float) -> jax.Array:
            value = jnp.maximum(weight * annealing**client.round, jnp.minimum(weight, _LEAST_WEIGHT))
            return jnp.where(client.round > 0, value, 0.0)

        return params, _Distillation(generator, annealed(alpha), annealed(beta))

    def loss(batch: Forward, context: _Distillation) -> jax.Array:
        assert batch.key is not None
        head = models.dense_head(model, batch.params)
        classes = head.kernel.shape[1]
        label_key, noise_key = jax.random.split(jax.random.fold_in(batch.key, _GENERATE))
        drawn = jax.random.randint(label_key, batch.real.shape, 0, classes)
        labels = jnp.concatenate([drawn, batch["y"].reshape(-1)])
        noise = _noise(noise_key, len(labels), generator_noise)
        logits = head(generate(context.generator, _inputs(noise, labels, classes)))
        of_generated = models.cross_entropy_of(logits[: len(drawn)], drawn)
        teacher = jax.lax.stop_gradient(logits[len(drawn) :]).reshape(batch.logits.shape)
        return batch.loss + context.alpha * of_generated + context.beta * _divergence(teacher, batch)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> Tree:
        return {"update": optax.tree.sub(first, last), "counts": client.label_counts(first)}

    def update(stack: Stack, params: Tree, held: GeneratorState, server: Server) -> tuple[Tree, GeneratorState]:
        changes, counts = tree.wide(stack.messages["update"]), stack.messages["counts"]
        heads = jax.vmap(lambda change: models.dense_head(model, optax.tree.sub(params, change)))(changes)
        rate = generator_rate * annealing**server.round

        def step(t: jax.Array, held: GeneratorState) -> GeneratorState:
            label_key, noise_key = jax.random.split(jax.random.fold_in(server.key, t))
            labels = jax.random.choice(label_key, counts.shape[1], (generator_batch,), p=jnp.sign(jnp.sum(counts, 0)))
            noise = _noise(noise_key, generator_batch, generator_noise)

            def objective(weights: Weights) -> tuple[jax.Array, Tree]:
                inputs = _inputs(noise, labels, counts.shape[1])
                features, running = generate_in_training(held.generator._replace(weights=weights), inputs)
                losses = jax.vmap(lambda head: models.cross_entropy_of(head(features), labels))(heads)
                shares = tree.ratio(counts, jnp.sum(counts, 0, keepdims=True))[:, labels]
                return jnp.mean(jnp.sum(shares * losses, 0)) + diversity * similarity(features, noise), running

            gradient, running = jax.grad(objective, has_aux=True)(held.generator.weights)
            direction, optimizer = adam.update(gradient, held.optimizer, held.generator.weights)
            generator = Generator(optax.tree.add_scale(held.generator.weights, -rate, direction), running)
            return GeneratorState(optax.tree.cast_like(generator, held.generator), optimizer)

        fractions = tree.ratio(stack.weights, jnp.sum(stack.weights))
        mean = jax.tree.map(lambda x: jnp.tensordot(fractions, x, 1, precision="highest"), changes)
        return optax.tree.sub(params, mean), jax.lax.fori_loop(0, generator_steps, step, held)

    return build(
        work,
        model,
        name="fedgen",
        state=state,
        down=lambda params, held, i: (params, held.generator),
        begin=begin,
        loss=loss,
        up=up,
        update=update,
        compressed=["update"],
        stacked=True,
        **options,
    )


def _noise(key: jax.Array, rows: int, width: int) -> jax.Array:
    # Drawn as a vector: XLA takes seconds to compile draws of narrow matrices for a CPU.
    return jax.random.uniform(key, (rows * width,), jnp.float32).reshape(rows, width)


def _inputs(noise: jax.Array, labels: jax.Array, classes: int) -> jax.Array:
    """What the generator reads, [B, Z + K]."""
    return jnp.concatenate([noise, jax.nn.one_hot(labels, classes, dtype=noise.dtype)], 1)


def _divergence(teacher: jax.Array, batch: Forward) -> jax.Array:
    """The KL divergence from a teacher's logits to those of a batch, [B]; for sequences a mean over the labels."""
    log_teacher, log_student = jax.nn.log_softmax(teacher), jax.nn.log_softmax(tree.wide(batch.logits))
    each = jnp.sum(jnp.exp(log_teacher) * (log_teacher - log_student), -1).reshape(len(teacher), -1)
    labelled = batch["y"].reshape(each.shape) >= 0
    return tree.ratio(jnp.sum(each, 1, where=labelled), jnp.sum(labelled, 1))
