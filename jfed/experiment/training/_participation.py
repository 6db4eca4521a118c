"""How many simulated devices never contribute to a run."""

import csv

from jfed import messages, report
from jfed.experiment.cell import Cell


def never_counted(run: report.Run, cell: Cell) -> dict[str, float]:
    """The share of the clients of which no update arrived in time, from the ledger of a run's last round."""
    path = run.folder / "bytes_by_client.csv"
    if not (run.writer and path.exists()):
        return {}
    counted = sum(int(row["up"]) > 0 for row in csv.DictReader(path.read_text().splitlines()))
    devices = cell.clients.number
    if counted < devices / 2:
        messages.note(
            f"Most devices never count towards the model: {cell.title} received updates from only {counted:,} of "
            f"{devices:,} devices. Train more rounds to reach devices that are available at other hours, or give a "
            "later deadline to include slow ones."
        )
    return {"never_counted": 1 - counted / devices}
