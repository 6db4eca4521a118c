"""Reads graphs."""
