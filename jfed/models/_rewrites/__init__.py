"""Rewrites the program of any model for mixed precision and gradient checkpointing."""
