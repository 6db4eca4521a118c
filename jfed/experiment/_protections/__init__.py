"""The options that any method of a comparison can get: simulated devices, a secure sum, and differential privacy.

fleets      the devices and their conditions by name
system      fleet, conditions, deadline and secure sum of a cell
private     its privacy budget, and the parts that are calibrated for it
planning    gives these to a cell
checks      refuses what would void a guarantee; `flows` follows the examples through a round
cohorts     follows the sampled clients through a user's wrapper
own_code    searches a user's functions for examples, and for steps around those of DP-SGD
unchecked   whether an epsilon holds for noise that no budget has calibrated
signal      warns of a budget that leaves none
secret      the key of a run whose model must be private
facts       all this in words, also if it was given in Python
audit       a lower bound on epsilon from canaries
inversion   what a server recovers from one update

No method has code for privacy. A `Summation` declares in a `Protection` how many updates it needs, and by which factor
it has clipped a message. `jfed.algorithms._summing` gives it the parts of any method's message, and lets client states
follow that factor. `jfed.privacy.mechanisms` calibrates a `Budget`, and returns the method's parts with a `Guarantee`,
which is the only source of its epsilon.
"""
