"""Semi-supervised, self-supervised and unsupervised methods."""
