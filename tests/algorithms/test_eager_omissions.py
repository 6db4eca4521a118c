"""What jfed cannot keep, show, attack or measure of a client in plain Python is never left out in silence."""

import functools
import io
import itertools
import logging
import threading

import jax
import numpy as np
import pytest
from helpers import eager_methods
from helpers.cases import cases
from helpers.plain_net import PARAMS, WORK
from helpers.python_rounds import averaging
from helpers.shortcuts import is_marked, note_of
from helpers.small_comparisons import MODEL, compared
from problem import cohort_of
from scipy import sparse

from jfed import algorithms, messages, models, poisoning


def rounds_of(method, rounds=2):
    state = method.init(PARAMS)
    for t in range(rounds):
        state, log = method.round(state, cohort_of([0, 3], WORK), jax.random.key(t))
    return log


def holding(make, use, **options):
    """A method whose clients make an object in their constructor, and report a number that they get by using it."""

    class Client:
        def __init__(self):
            self.parts = {"own": make()}

        def fit(self, weights):
            return weights, None, {"loss": use(self.parts["own"])}

    return algorithms.eager(Client, WORK, **options)


def counter():
    seen = []
    return lambda: seen.append(0) or len(seen)


CHANGED = {
    "a matrix": (lambda: sparse.csr_array(np.eye(2)), lambda x: np.multiply(x.data, 2, out=x.data).sum()),
    "an iterator": (lambda: iter([1, 2, 3]), next),
    "a generator": (lambda: (i for i in itertools.count()), next),
    "a cycle": (lambda: itertools.cycle([1, 2, 3]), next),
    "a count": (itertools.count, next),
    "a slice of a chain": (lambda: itertools.islice(itertools.chain([1, 2], [3]), 3), next),
    "a closure": (counter, lambda count: count()),
    "an object with a lock": (threading.Semaphore, lambda x: x.acquire()),
}
LEARNED = {"SGDClassifier": "coef_", "MLPClassifier": "loss_", "GaussianNB": "class_count_"}
UNCHANGED = {
    "a matrix": (lambda: sparse.csr_array(np.eye(2)), lambda x: (x @ np.ones(2)).sum()),
    "a logger": (lambda: logging.getLogger(__name__), lambda logger: logger.debug("trains") or 0),
    "a file": (lambda: io.TextIOWrapper(io.BytesIO()), lambda file: file.write("trains")),
    "a function": (lambda: functools.partial(lambda x: 2 * x, 1), lambda function: function()),
}


@pytest.mark.parametrize("name", CHANGED)
def test_a_change_of_an_attribute_that_is_made_anew_is_refused(name):
    with pytest.raises(ValueError, match=r"changes `self.parts.own`.*would be lost"):
        rounds_of(holding(*CHANGED[name]))


@pytest.mark.parametrize("name", UNCHANGED)
def test_an_attribute_that_is_only_read_or_takes_a_log_gets_none(name):
    with messages.collected() as doubts:
        rounds_of(holding(*UNCHANGED[name]))
    assert not doubts


def test_an_attribute_whose_changes_cannot_be_seen_gets_one_note(capsys):
    rounds_of(holding(threading.Lock, lambda lock: lock.acquire(), name="locking"))
    assert capsys.readouterr().err.count("locking: jfed can neither store nor read `self.parts.own`") == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", LEARNED)
def test_an_estimator_of_scikit_learn_goes_on_from_its_last_round(name):
    estimators = dict(pytest.importorskip("sklearn.utils").all_estimators("classifier"))
    x, y = np.random.default_rng(0).normal(size=(12, 2)), np.arange(12) % 2

    def make():
        return estimators[name](**({} if name == "GaussianNB" else {"random_state": 0}))

    def use(estimator):
        estimator.partial_fit(x, y, classes=[0, 1])
        return np.sum(getattr(estimator, LEARNED[name]))

    plain = make()
    expected = [use(plain) for _ in range(3)]
    assert expected[0] != expected[-1]
    np.testing.assert_allclose(rounds_of(holding(make, use), 3)["loss"], expected[-1], rtol=1e-6)


def test_a_metric_that_is_no_number_gets_one_note(capsys):
    def client(weights):
        return weights, None, {"loss": 1.0, "phase": "warm-up", "curve": [1.0, 2.0]}

    for _ in range(2):
        assert rounds_of(algorithms.eager(client, WORK, name="wordy"))["loss"] == 1
    said = capsys.readouterr().err
    assert [said.count(f"wordy: the metric {name!r}") for name in ("loss", "phase", "curve")] == [0, 1, 1]


@pytest.mark.slow
def test_an_attack_on_updates_leaves_further_arrays_as_they_are_and_says_so(capsys):
    def round(params, state, server):
        replies = server.train_clients(params)
        sent.update({reply.id: reply.message for reply in replies})
        return params, state

    def client(weights):
        return jax.tree.map(lambda x: x + 1, weights), {"control": np.float32(1)}

    sent, reverse = {}, poisoning.Attack(update=lambda update, _: jax.tree.map(lambda x: -x, update))
    work = poisoning.malicious(WORK, poisoning.attackers(1), reverse)
    rounds_of(algorithms.in_python(round, work, client=client, name="controlled"), 1)
    np.testing.assert_allclose(sent[0]["weights"]["body"], PARAMS["body"] - 1, atol=1e-6)
    assert sent[0]["control"] == sent[3]["control"] == 1
    assert capsys.readouterr().err.count("controlled: the attack changes a client's weights, and not the further") == 1


def own_metrics(params, batch):
    return models.metrics(MODEL)(params, batch)


ASKED = {
    "named metrics": ({"metrics": ["accuracy", "auc"]}, "auc"),
    "a function": ({"metrics": own_metrics}, "the function `metrics`"),
    "a goal": ({"attack": "label_flip:0,1", "attackers": 2}, "the success rate of the attack"),
    "its own metric": ({"metrics": ["accuracy"]}, ""),
    "no goal": ({"attack": "sign_flip", "attackers": 1}, ""),
}


@pytest.mark.parametrize("name", cases(further=ASKED))
def test_a_row_whose_clients_test_themselves_says_what_it_lacks_and_is_not_the_best(name):
    def plain(work, **options):
        return algorithms.in_python(averaging, work, **options)

    def ours(work, learning_rate, batch_size, epochs, **options):
        assert learning_rate and batch_size and epochs  # so that it has no other caveat
        return eager_methods.self_testing(work, **options)

    values, missing = ASKED[name]
    result = compared({"ours": ours, "idle": {"method": plain, "learning_rate": 1e-6}}, None, **values)
    assert note_of(result) == (missing and f"its clients test themselves, without {missing}.")
    assert is_marked(result) == (not missing)
