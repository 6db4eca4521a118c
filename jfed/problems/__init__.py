"""Optimisation problems whose constants and optimum are known, in float64.

    least_squares  logistic  nonconvex_logistic    on the clients of a data set, dense or sparse
    quadratics                                     with a chosen condition number and heterogeneity

A problem is f(x) = mean_i f_i(x), where f_i is the mean loss of client i's examples plus a penalty. Each client counts
once, whatever its size, and there is no intercept, as in the papers on compression and local training.
"""

from jfed.problems.linear import least_squares, logistic, nonconvex_logistic
from jfed.problems.problem import Constants, Problem
from jfed.problems.synthetic import quadratics

__all__ = ["Constants", "Problem", "least_squares", "logistic", "nonconvex_logistic", "quadratics"]
