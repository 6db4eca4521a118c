"""The options `attack` and `aggregator` of a comparison.

`threat_model` says who attacks and when, `factories` makes attack and defence from their names, and `checks` refuses
those that do not fit, or warns of those that would have no effect.
"""
