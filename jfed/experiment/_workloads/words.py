"""The workload of next-word prediction: examples whose evaluation adds the perplexity."""

import dataclasses

from jfed import declare
from jfed.core import Algorithm
from jfed.experiment._bigram import bigram
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import examples
from jfed.experiment._workloads.evaluation import Evaluation, with_perplexity
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Outline

_DEFINITIONS = "An unknown word is never predicted, and counts as a miss; perplexity takes it for one word."


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class NextWords(examples.Examples):
    """Sentences of words."""

    def defaults(self, declared: declare.Method) -> Values:
        """Tells the bigram the size of the vocabulary."""
        return {"vocabulary_size": len(self.request.data.words)} if declared is declare.of(bigram) else {}

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Adds the exponential of the mean loss over all words."""
        return with_perplexity(super().evaluation(algorithm, declared, values), needs="top3_accuracy")

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Adds the vocabulary, and how unknown words count."""
        facts = super().caption(facts, outline)
        vocabulary = f"Next-word prediction with a vocabulary of {len(self.request.data.words):,}. {_DEFINITIONS}"
        if outline.values["method"] is bigram:
            facts |= {"model": "a bigram with absolute discounting", "tested": "its counts"}
        return facts | {"words": vocabulary}


def workload(request: Request) -> NextWords:
    """Makes the workload of data that have a vocabulary of words."""
    return NextWords(**vars(examples.workload(request)))
