"""Time and memory of `data.read_table` beside those of `pandas.read_csv`.

Claim: a million rows of 15 columns take about three times the time of pandas, and less than twice its memory.

Command: python benchmarks/tables.py

Expected: 3.3 times the time, and 1.3 times the memory.
"""

import json
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from measuring import in_a_process, peak_memory

from jfed import data, report

READERS = {"pandas": pd.read_csv, "jfed": lambda path: data.read_table(path, label="ill")}


def write(path: Path, rows: int = 1_000_000) -> None:
    """Writes a table of 10 columns of decimals, one of them with gaps, two of whole numbers, and three of words."""
    draws = np.random.default_rng(0)
    columns: dict[str, Any] = {f"value {i}": draws.normal(5, 1, rows).round(4) for i in range(10)}
    columns["value 9"][::20] = np.nan
    columns |= {"age": draws.integers(20, 80, rows), "visits": draws.integers(0, 9, rows)}
    columns |= {name: draws.choice(["low", "middle", "high"], rows) for name in ("pressure", "risk")}
    pd.DataFrame(columns | {"ill": draws.choice(["no", "yes"], rows)}).to_csv(path, index=False)


def measure(reader: str, path: str) -> dict:
    """Reads the table once."""
    began = time.perf_counter()
    READERS[reader](path)
    return {"seconds": time.perf_counter() - began, "peak": peak_memory()}


def main() -> None:
    """Reads the table five times with each, in turn and in processes of their own."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "table.csv")
        write(path)
        found = [{name: in_a_process(__file__, name, str(path)) for name in READERS} for _ in range(5)]
    rows: list[Mapping[str, Any]] = []
    for name in READERS:
        seconds, peak = (float(np.median([turn[name][what] for turn in found])) for what in ("seconds", "peak"))
        rows.append({"reader": name, "time": f"{seconds:.2f} s", "peak memory": report.human_bytes(peak)})
    print(report.table("A million rows of 15 columns, median of five", rows))


if __name__ == "__main__":
    if len(sys.argv) == 3:
        print(json.dumps(measure(*sys.argv[1:])))
    else:
        main()
