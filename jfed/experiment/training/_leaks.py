"""Refuses arguments by which a method gets examples on which it is tested or validated."""

import functools

from jfed import declare
from jfed.experiment import _by_name
from jfed.experiment._workloads import seen
from jfed.experiment.cell import NOT_PASSED, Cell


def check(cell: Cell) -> None:
    """Compares the inputs among its arguments with those of seed 0; `train` never has any that are held out."""
    values = cell.first().by_name()
    taken = set().union(*map(_by_name.takes, cell.training_functions())) - {*NOT_PASSED}
    derived = [value.function for value in cell.values.values() if isinstance(value, declare.Derived)]
    taken = taken.union(*map(_by_name.takes, derived)) - {"train"}
    arguments = {name: values[name] for name in sorted(taken & values.keys()) if seen.may_hold_inputs(values[name])}
    for function in filter(lambda one: isinstance(one, functools.partial), cell.training_functions()):
        bound = {f"number {place + 1}": x for place, x in enumerate(function.args)} | function.keywords
        arguments |= {name: x for name, x in bound.items() if name not in taken and seen.may_hold_inputs(x)}
    runs = [seen.Run(), seen.Run(tunes=True)] if cell.tune else [seen.Run()]
    for run in runs if arguments else ():
        population, evaluated = run.examples(cell.clients)
        for name, value in arguments.items():
            if count := seen.count_evaluated(value, population.examples, evaluated):
                raise ValueError(
                    f"compare: the argument {name} of {cell.label} contains examples on which it is tested or "
                    f"validated ({count:,} in seed 0). Pass the method separate examples under an argument name of "
                    "your own, or let it read training examples from an argument `train`."
                )
