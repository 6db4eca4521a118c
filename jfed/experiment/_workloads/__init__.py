"""What a comparison trains and measures, whatever the method.

    workload                 the record that the rest of `experiment` reads
    choice                   the one place that chooses the kind, and makes each workload once
    examples, convex, graph  the kinds; nothing outside this package imports one
    distributed/, text/      the kinds for strategies, and for language models
    scenario/                wraps a workload in shifts, test sets and stages

Their parts are `data/`, `clients`, `blueprints` of models, `objective`, `evaluation`, `host_metrics`, and `protocol`.
"""
