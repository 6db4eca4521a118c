"""Methods of optimisation theory, whose clients compute gradients and whose step sizes come from theorems."""
