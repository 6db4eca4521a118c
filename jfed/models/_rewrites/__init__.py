"""Rewrites the program of any model for mixed precision, gradient checkpointing and profiles."""
