"""The projection head of MOON (Li et al. 2021, arXiv:2103.16257), between the body and the head of any classifier.

Notation: D features of the body, P projected features, K classes.
"""

import jax

from jfed import tree
from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.models import layers
from jfed.models.heads import dense_head
from jfed.models.inputs import normalises_itself, scales_bytes
from jfed.models.interface import Model, classifier
from jfed.models.parts import Part


@_origins.recorded
def projected(model: Model | Part, features: int = 256) -> Model:
    """Puts two dense layers between the body and the head of a classifier: from D to D, a ReLU, and from D to P.

    In a comparison, a last argument after the name of one of jfed's models does the same: `lenet5:projection=256`.

    Args:
      model: a classifier whose head is a dense layer.
      features: P, the width of the features that methods such as MOON then see.

    Returns:
      A classifier with a new head from P to K. Its parameters are under "body", "hidden", "projection" and "head"; the
      body's are those of `model`, with None for the old head.

    >>> from jfed.models import lenet5
    >>> model = projected(lenet5((32, 32, 3)))
    >>> sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0))))
    92626
    """
    _validate.parts("projected", model=model)
    _validate.at_least_one("projected", "features", features, "256 is usual")
    shapes = jax.eval_shape(lambda: model.init(jax.random.key(0)))
    width, classes = dense_head(model, shapes).kernel.shape
    old_head, _ = tree.split(shapes, model.is_head)

    def init_fn(key: jax.Array | int) -> Tree:
        keys = layers.keys_from(key)
        _, body = tree.split(model.init(next(keys)), model.is_head)
        return {
            "body": body,
            "hidden": layers.new_dense(keys, width, width),
            "projection": layers.new_dense(keys, width, features),
            "head": layers.new_dense(keys, features, classes),
        }

    def of_real(params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None) -> tuple[Tree, Tree]:
        whole = tree.merged(params["body"], tree.zeros(old_head))  # nothing reads the old head's logits
        of_body, _ = model.features_and_logits(whole, x, key, real)
        hidden = jax.nn.relu(layers.dense(params["hidden"], of_body))
        projection = layers.dense(params["projection"], hidden)
        return projection, layers.dense(params["head"], projection)

    def of_all(params: Tree, x: Tree, key: jax.Array | None) -> tuple[Tree, Tree]:
        return of_real(params, x, key)

    made = classifier(init_fn, of_real if _validate.takes(model.apply, "real") else of_all, head="head")
    _marks.carry(model.apply, made.apply, "independent")
    return made._replace(scales_bytes=scales_bytes(model), normalises_images=normalises_itself(model))
