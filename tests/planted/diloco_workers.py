"""Faults in the workers of the DiLoCo family, and in their rounds step by step."""

from planted import Fault

STEPS, TEAM = "jfed/experiment/_workloads/distributed/local_steps.py", "jfed/parallel/replicated/_workers.py"
WORKERS, RUNS = "tests/experiment/test_diloco_workers.py", "tests/experiment/test_long_runs.py"
LOOP = f"{WORKERS}::test_any_number_of_workers_on_eight_devices_equals_a_plain_loop"
EARLIER = f"{RUNS}::test_a_checkpoint_of_whole_rounds_of_diloco_goes_on_step_by_step"

FAULTS = [
    Fault(
        "DiLoCo's workers: only the first of a device counts",
        TEAM,
        "total(own if workers.sharing == 1 else lax.psum(own, _SHARING))",
        "total(own)",
        f"{LOOP}[16-]",
    ),
    Fault(
        "DiLoCo's workers: those of a device draw the same dropout",
        TEAM,
        "place * self.sharing + lax.axis_index(_SHARING)",
        "place * self.sharing",
        f"{WORKERS}::test_the_workers_of_a_device_draw_different_dropout",
    ),
    Fault(
        "DiLoCo's workers: a step gets the examples of other workers",
        STEPS,
        "by_worker.swapaxes(1, 2).reshape",
        "by_worker.reshape",
        f"{LOOP}[16-]",
    ),
    Fault(
        "DiLoCo's workers: an evaluation counts the batches of one",
        "jfed/parallel/_traced/evaluation.py",
        "lax.psum(own, workers) if workers else own",
        "own",
        f"{WORKERS}::test_workers_that_share_an_evaluation_count_each_example_once",
    ),
    Fault(
        "DiLoCo's workers: a checkpoint's calls are taken for steps",
        STEPS,
        "stored._replace(call=stored.call * self._length)",
        "stored",
        f"{EARLIER}[4-3]",
    ),
    Fault(
        "DiLoCo's workers: a checkpoint after an outer step counts its steps as calls",
        STEPS,
        "place._replace(call=place.call // self._length)",
        "place",
        f"{RUNS}::test_a_run_with_two_outer_steps_a_round_resumes_at_and_after_the_first[5]",
    ),
    Fault(
        "DiLoCo's workers: a dry run forgets the global model",
        "jfed/parallel/mesh/_workers_forecast.py",
        "team.sharing + _on_a_device(now)",
        "team.sharing + trained",
        "tests/experiment/test_dry_run.py::test_the_row_of_diloco_has_the_workers_of_a_device_and_their_messages",
    ),
]
