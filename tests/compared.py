"""Small comparisons, and their cells without training."""

import numpy as np

from jfed import clients, models, run
from jfed.experiment.folder import _caption
from jfed.experiment.plan import _cells, _data, _design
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


def cells_of(methods, settings=None, *, train=TRAIN, test=TEST, **values):
    """The cells of such a comparison."""
    shared = {"model": MODEL, "tune": {}, "grid": {}} | SMALL | {"client_map": ...} | values
    design = _design.design(methods, settings, {name: x for name, x in shared.items() if x is not ...})
    design, options = _design.with_options(design, {}, _data.reader_options(train))
    return _cells.cells(design, _data.read(train, test, options))


def caption_of(cells, *, tested="global", seeds=3, last=1):
    """Their caption, without tracing them."""
    traced, examples = _checks.Traced("", tested, False, 15, (240, 60)), _data.Data(None, None)
    entries = [Plan(c.label, c.setting, "", seeds, facts=_caption.facts(c, traced, examples)) for c in cells]
    return _caption.caption(entries, last)
