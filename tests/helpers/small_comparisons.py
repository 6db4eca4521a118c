"""Small comparisons, and their cells without training."""

import jax
import numpy as np

from jfed import clients, models, run
from jfed.experiment import options
from jfed.experiment.folder import _caption, _facts
from jfed.experiment.plan import _planning
from jfed.experiment.training import _checks
from jfed.report._cells import Plan

RNG = np.random.default_rng(0)
X = RNG.normal(size=(300, 4)).astype(np.float32)
Y = (X @ RNG.normal(size=(4, 3))).argmax(1).astype(np.int32)
TRAIN, TEST = {"x": X[:240], "y": Y[:240]}, {"x": X[240:], "y": Y[240:]}
MODEL = models.logistic_regression(4, 3)
SMALL = {"rounds": 4, "every": 2, "num_clients": 6, "cohort": 3, "client_map": clients.lanes(1)}


def compared(methods, out, *, model=MODEL, train=TRAIN, test=TEST, **values):
    """Runs a comparison of one seed; a value of `...` leaves one of SMALL out."""
    values = {name: x for name, x in ({"seeds": 1} | SMALL | values).items() if x is not ...}
    return run.compare(methods, model, train, test, out=out, **values)


def model_for(method, hidden):
    """An MLP, with LoRA matrices of rank 2 for a method that is given ranks."""
    if "ranks=" not in str(method):
        return f"mlp:{hidden}"
    base = models.mlp(4, hidden, 3)
    return models.lora(base, base.init(jax.random.key(0)), rank=2)


def cells_of(methods, settings=None, *, train=TRAIN, test=TEST, **values):
    """The cells of such a comparison."""
    shared = {"model": MODEL, "tune": {}, "grid": {}} | SMALL | {"client_map": ...} | values
    shared = {name: x for name, x in shared.items() if x is not ...}
    return planned(methods, settings, train, {"test": test} | shared)[1]


def planned(methods, settings, train, values):
    """The design and the cells for some values and options of `compare`."""
    shared = {"model": None, "test": None, "rounds": None, "tune": {}, "grid": {}} | values
    of_call = {name: shared.pop(name) for name in options.names("call", yields=True) if name in shared}
    design, of_call = _planning.designed(methods, settings, shared, train, of_call)
    workloads = _planning.workloads_of(design, of_call)
    with workloads.context():
        return _planning.planned(design, of_call, workloads)


def caption_of(cells, *, tested="global", seeds=3, last=1, **options):
    """Their caption, without tracing them."""
    traced = _checks.Traced("", tested, False, 15, (240, 60))
    entries = [Plan(c.label, c.setting, "", seeds, facts=_facts.facts(c, traced)) for c in cells]
    return _caption.caption(entries, last, **options)
