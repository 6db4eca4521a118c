"""Methods for runs in stages: continual learning and unlearning."""
