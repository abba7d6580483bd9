"""Draws the charts of docs/src/benchmarks.md from the measurements beside it.

`just charts` runs this. The same measurements always give the same bytes, so `just ci charts`
can check that the committed charts show the committed data.
"""

import argparse
import csv
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

BOOK = Path(__file__).resolve().parent.parent / "src"

# One line of a file of measurements, by the names of its columns.
Measurement = dict[str, str]
# The value of each round, by the name of the row and that of the client.
Rounds = dict[tuple[str, str], list[float]]


@dataclass(frozen=True)
class Client:
    """A client in a chart. The markers differ too, for readers who can't tell the colours apart."""

    name_in_data: str
    label: str
    colour: str
    marker: str


@dataclass(frozen=True)
class Panel:
    """One quantity, for all rows and clients."""

    title: str
    rounds: Rounds
    # A ratio has a linear axis and a line at 1. Counts and times differ by factors of a thousand,
    # and may be 0, so their axis is logarithmic above 1.
    is_ratio: bool


BLUE, ORANGE, BROWN, GREEN = "#0969da", "#e69f00", "#9a4d00", "#009e73"

YCSB_CLIENTS = [
    Client("tikv-metrics", "this client", BLUE, "o"),
    Client("go", "client-go, default", ORANGE, "s"),
    Client("go-causal", "client-go, causal consistency", BROWN, "D"),
    Client("tikv-client", "tikv-client 0.4", GREEN, "^"),
]
WORKLOADS = {
    "ycsb-a": "A: half updates",
    "ycsb-b": "B: 5 % updates",
    "ycsb-c": "C: reads",
    "ycsb-d": "D: 5 % inserts",
    "ycsb-e": "E: scans",
    "ycsb-f": "F: half read-\nmodify-writes",
}

RECOVERY_CLIENTS = [
    Client("this client", "this client", BLUE, "o"),
    Client("client-go", "client-go", ORANGE, "s"),
    Client("tikv-client 0.4", "tikv-client 0.4", GREEN, "^"),
]
EVENTS = {
    "none": "no fault",
    "splits": "30 splits",
    "rolling": "a rolling restart",
    "moving": "a restart to\nnew addresses",
    "kill": "a killed store",
    "freeze": "a frozen store",
    "read-pool": "a stalled read pool",
    "scheduler": "a stalled scheduler",
    "apply": "stalled apply threads",
    "raft-disk": "a stalled Raft log",
    "pd-leader": "a new leader of PD",
    "pd-restart": "a restart of PD",
}


def read(name: str) -> list[Measurement]:
    with (BOOK / name).open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file, delimiter="\t"))


def rounds_of(measurements: list[Measurement], row_column: str, value_column: str) -> Rounds:
    rounds: Rounds = defaultdict(list)
    for line in measurements:
        rounds[line[row_column], line["client"]].append(float(line[value_column]))
    return dict(rounds)


def to_best_peer(rounds: Rounds, is_higher_better: bool) -> Rounds:
    """Divides the values of each workload by the best median of the other clients."""
    best = max if is_higher_better else min
    peers = YCSB_CLIENTS[1:]
    ratios: Rounds = {}
    for (workload, client), values in rounds.items():
        divisor = best(median(rounds[workload, peer.name_in_data]) for peer in peers)
        ratios[workload, client] = [value / divisor for value in values]
    return ratios


def ycsb_panels() -> list[Panel]:
    measurements = read("ycsb.tsv")

    def panel(title: str, column: str, is_higher_better: bool) -> Panel:
        rounds = rounds_of(measurements, "operation", column)
        return Panel(title, to_best_peer(rounds, is_higher_better), is_ratio=True)

    return [
        panel("throughput\n(higher is better)", "per_second", is_higher_better=True),
        panel("p99 latency\n(lower is better)", "p99_us", is_higher_better=False),
        panel("the client's CPU time per call\n(lower is better)", "cpu", is_higher_better=False),
    ]


def recovery_panels() -> list[Panel]:
    measurements = read("recovery.tsv")

    def panel(title: str, column: str, timeout: str) -> Panel:
        chosen = [line for line in measurements if line["timeout_s"] == timeout]
        return Panel(title, rounds_of(chosen, "event", column), is_ratio=False)

    return [
        panel("failed calls\n(timeout of 1 s)", "failed", timeout="1"),
        panel("failed calls\n(timeout of 5 s)", "failed", timeout="5"),
        panel("seconds of waiting\n(timeout of 5 s)", "waiting_s", timeout="5"),
    ]


def draw_panel(axes: Axes, panel: Panel, rows: dict[str, str], clients: list[Client]) -> None:
    """Draws a marker at each median, and a line from the lowest to the highest round."""
    for row_index, row in enumerate(rows):
        if row_index % 2 == 0:
            axes.axhspan(row_index - 0.5, row_index + 0.5, color="#f0f2f5", linewidth=0, zorder=0)
        if all((row, client.name_in_data) not in panel.rounds for client in clients):
            axes.text(0, row_index, "not measured", color="#57606a", verticalalignment="center")
            continue
        for client_index, client in enumerate(clients):
            values = panel.rounds[row, client.name_in_data]
            y = row_index - 0.5 + (client_index + 1) / (len(clients) + 1)
            axes.plot([min(values), max(values)], [y, y], color=client.colour, linewidth=1.5)
            axes.plot([median(values)], [y], color=client.colour, marker=client.marker)
    if panel.is_ratio:
        axes.axvline(1, color="#57606a", linewidth=1, zorder=1)
        axes.set_xlim(left=0)
    else:
        axes.set_xscale("symlog", linthresh=1, linscale=0.6)
        highest = max(max(values) for values in panel.rounds.values())
        axes.set_xlim(-0.3, 2 * highest)
        axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_title(panel.title)
    axes.set_yticks(range(len(rows)), list(rows.values()))
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.tick_params(length=0)
    axes.grid(axis="x", color="#d0d7de", linewidth=0.5)
    axes.spines[:].set_visible(False)


def draw(
    path: Path, caption: str, panels: list[Panel], rows: dict[str, str], clients: list[Client]
) -> None:
    height_inches = 1.2 + 0.125 * len(rows) * len(clients)
    # An opaque background keeps the text readable in a dark theme.
    figure = Figure(figsize=(7.5, height_inches), layout="constrained", facecolor="white")
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    for axes, panel in zip(all_axes, panels, strict=True):
        draw_panel(axes, panel, rows, clients)
    legend = [
        Line2D([], [], color=client.colour, marker=client.marker, label=client.label)
        for client in clients
    ]
    figure.legend(handles=legend, loc="outside upper center", ncols=len(clients), frameon=False)
    figure.supxlabel(caption, color="#57606a", fontsize="medium")
    figure.savefig(path, metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=BOOK, help="gets the charts")
    folder: Path = parser.parse_args().folder
    matplotlib.rcdefaults()
    # The layout uses the font that comes with Matplotlib, so it is the same on every machine.
    matplotlib.rc("font", size=9, **{"sans-serif": ["DejaVu Sans", "Helvetica", "Arial"]})
    matplotlib.rc("axes", titlesize="medium")
    matplotlib.rc("lines", markersize=5)
    # Text stays text, and the names of the SVG's elements are not random.
    matplotlib.rc("svg", fonttype="none", hashsalt="charts")
    spread = "Markers are medians, and lines the range of the rounds."
    draw(
        folder / "ycsb.svg",
        f"YCSB, as ratios to the best other client. {spread}",
        ycsb_panels(),
        WORKLOADS,
        YCSB_CLIENTS,
    )
    draw(
        folder / "recovery.svg",
        f"Lower is better. The axes are logarithmic above 1. {spread}",
        recovery_panels(),
        EVENTS,
        RECOVERY_CLIENTS,
    )


if __name__ == "__main__":
    main()
