"""The machine that jfed runs on: its devices, its terminal, optional packages, and the hub of pretrained models."""
