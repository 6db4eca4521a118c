"""A folder describes a run by what the user gave."""

import inspect
import json
import shutil

import optax
import pytest
from helpers.small_comparisons import MODEL, compared

import jfed
from jfed import compress, core, local, models, privacy, report
from jfed._base import _marks
from jfed.experiment._described import described
from jfed.experiment.folder import _identity


def test_an_object_of_jfed_is_its_public_call():
    uplink = compress.error_feedback(compress.top_k(0.1, block=None))
    assert described(uplink) == "compress.error_feedback(compressor=compress.top_k(fraction=0.1))"
    assert described(models.resnet20(norm="batch")) == "models.resnet20(norm=batch)"
    assert "-0.25" in described(local.sgd(models.cross_entropy(MODEL), optax.sgd(0.25), batch_size=2))


def test_changes_inside_and_after_a_call_show():
    noise = privacy.gaussian(clip=1.0, noise=1.0, clients=2)
    chains = [optax.chain(compress.top_k(share), optax.scale(by)) for share in (0.1, 0.2) for by in (1, 2)]
    assert len({*map(described, [noise, noise._replace(normalise_by=3), *chains])}) == 6


@pytest.mark.parametrize("package", "aggregate availability clients compress local models poisoning privacy".split())
def test_every_factory_records_its_call(package):
    made = optax.GradientTransformationExtraArgs, core.ClientWork, core.ClientMap, core.Sampler, core.Summation
    module = getattr(jfed, package)
    functions = filter(inspect.isfunction, (getattr(module, name) for name in module.__all__))
    factories = [one for one in functions if one.__annotations__.get("return") in (*made, models.Model)]
    # Its program describes a converted model; its call holds a random example, which would refuse a resume.
    factories = [factory for factory in factories if factory is not models.from_torch]
    assert factories and not [one for one in factories if _marks.of(one).computes_as is None]


def with_share(out, share, file, **more):
    (out.parent / file).write_text("from jfed import models\n\ndef net():\n    return models.mlp(4, 3)\n")
    given = {"model": f"{out.parent / file}:net", "uplink": compress.top_k(share), "rounds": 2, "resume": True}
    return compared(["fedavg"], out, **given | more)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return with_share(tmp_path_factory.mktemp("described") / "out", 0.5, "first.py").folder


@pytest.fixture
def out(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "out")


def test_a_change_is_named_and_one_flag_accepts_and_records_it(out):
    change = "uplink was 'compress.top_k(fraction=0.5)', is 'compress.top_k(fraction=0.25)'"
    with pytest.raises(ValueError, match="--accept-changes") as refusal:
        with_share(out, 0.25, "moved.py")
    assert f"({change})" in str(refusal.value)
    assert change in with_share(out, 0.25, "moved.py", accept_changes=True).caption
    assert change in with_share(out, 0.25, "moved.py").caption
    with pytest.raises(ValueError, match="rounds was 2, is 1.*To train it anew, give --retrain-changed"):
        with_share(out, 0.25, "moved.py", rounds=1, accept_changes=True)
    with pytest.raises(ValueError, match="model was .*sets the old runs aside.$"):
        with_share(out, 0.25, "moved.py", model="mlp:2", accept_changes=True)


def test_another_version_with_other_private_functions_and_programs_refuses_no_folder(out, monkeypatch):
    uplink = compress.top_k(0.5)
    uplink.update.__name__ = uplink.update.__qualname__ = "renamed"
    monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    monkeypatch.setattr("jfed.experiment.training._checks.digest", lambda program: "another")
    assert not with_share(out, 0.5, "first.py", uplink=uplink).warnings


@pytest.mark.parametrize("file", ["cells.json", "config.json", "fedavg/config.json"])
def test_a_later_format_is_refused_by_its_number(out, file):
    held = json.loads((out / file).read_text())
    (out / file).write_text(json.dumps(held | {"format": held["format"] + 70}))
    for use in (lambda: report.write_page(out), lambda: with_share(out, 0.5, "first.py")):
        with pytest.raises(ValueError, match=r"has format 7\d"):
            use()
