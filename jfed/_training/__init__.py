"""Rules that all training shares: for keys, labels, optimizers, privacy and simulated time."""
