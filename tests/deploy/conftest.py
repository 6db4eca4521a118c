"""The apps of Flower need flwr, which most environments lack, and a script imports files beside it."""

collect_ignore = ["flower_app", "secure_run.py"]
