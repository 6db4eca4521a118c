"""Why the result is right beside each warning of training, models, devices, plots and the plan of a comparison."""

_SLOW = "it costs time or memory, and the numbers are the same"
_WEAK_ATTACK = "the attack runs as it was defined, and the table measures what it did"
_NO_THEOREM = "the method runs as its paper defines it, with the parts that the user chose; only its theorem is void"

REASONS = {
    "jfed/_distributed/_closures.py::warn_of_copies": [_SLOW],
    "jfed/_host/_hub/download.py::_first_snapshot": ["a file that the copy lacks is an error when the model needs it"],
    "jfed/_jax/unread.py::warn": ["the program runs as JAX traced it, without jfed's rewriting"],
    "jfed/_jax/unread.py::reading": ["it is the warning above"],
    "jfed/_programs/_fixed.py::once": ["it repeats one of the other warnings for a result that was kept"],
    "jfed/_training/_choices.py::_of_machine": ["the choices of a machine decide only how fast clients train"],
    "jfed/_training/_needs.py::check_parts": [_NO_THEOREM],
    "jfed/_training/_needs.py::warn_of_downlink": [
        "a baseline without a server gets no model, and counts no bytes for one",
        _NO_THEOREM,
    ],
    "jfed/_training/_needs.py::warn_that_some_are_absent": [_NO_THEOREM],
    "jfed/_training/_optimizer.py::check_precision": [
        "the parameters have the dtype that the user gave them, and train as in a plain loop with optax",
    ],
    "jfed/algorithms/_python/_eager/client.py::_trained": ["the client draws what its own code draws in PyTorch"],
    "jfed/algorithms/_python/_programs.py::_note": [_SLOW],
    "jfed/algorithms/_round/encoded.py::travelling": ["the counted bytes are the 32 bits that travel"],
    "jfed/algorithms/first_order/_theory.py::round_fn": [_NO_THEOREM],
    "jfed/experiment/_attacks/checks.py::_warn_of_trigger": [_WEAK_ATTACK, _WEAK_ATTACK],
    "jfed/experiment/_attacks/checks.py::_warn_of_absence": [_WEAK_ATTACK],
    "jfed/experiment/_attacks/checks.py::_warn_of_missing_parts": [_WEAK_ATTACK],
    "jfed/experiment/_attacks/checks.py::_warn_of_no_shift": [_WEAK_ATTACK],
    "jfed/experiment/_experiments.py::_mark_outdated": [
        "it concerns experiments that this call does not show, whose stored tables are marked as outdated",
    ],
    "jfed/experiment/_experiments.py::_warn_of_other_code": ["the run trains anew, and shows only its own results"],
    "jfed/experiment/plan/_given.py::check": [
        "compare raises it, unless may_diverge declares that clients may be lost"
    ],
    "jfed/experiment/plan/_protocol.py::followed": ["the caption says which model of each row was tested"],
    "jfed/experiment/training/_divergence.py::_fail": [
        "it is an error unless may_diverge, an attack or another setting makes it a finding, which the table marks",
    ],
    "jfed/models/published/_folders.py::_set_aside": ["the earlier files are kept, and the new ones load alone"],
    "jfed/models/published/_images.py::_side": ["it is the size to which transformers resizes them too"],
    "jfed/models/published/_sentences.py::steps_of": [
        "the encoder is whole, and asking for its embeddings is an error"
    ],
    "jfed/models/published/_sharding.py::spec_of": [_SLOW],
    "jfed/models/published/inference.py::_generation_settings": [
        "the text is the model's, by the decoding that the call's arguments describe",
    ],
    "jfed/models/published/loading.py::pretrained": ["it is the only whole model in that folder"],
    "jfed/models/substitute.py::fast_convolutions": [_SLOW],
    "jfed/parallel/_traced/specs.py::planned": [_SLOW],
    "jfed/parallel/_traced/step.py::_partitioned": [_SLOW],
    "jfed/parallel/_traced/waste.py::warn": [_SLOW, _SLOW],
    "jfed/plot/_canvas.py::_other_fonts": ["only glyphs are missing, in plain sight"],
    "jfed/plot/bands.py::plot_bands": ["the figure lacks a curve that its axis cannot show; the table has it"],
    "jfed/run/client_state.py::_sharded": [_SLOW],
    "jfed/systems/traces.py::_table": ["the phones that are kept follow their own traces"],
}
