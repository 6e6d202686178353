"""Draws the samples of a run."""

import pandas
from matplotlib.figure import Figure

from soak.faults import LONG_LIVED

TITLES = {
    "memory": "Memory of each node (anonymous, MiB)",
    "files": "Open files and sockets of each node",
    "disk": "Disk use of all nodes together (MiB)",
    "latency": "Latency with retries, per minute (ms)",
}


def draw(samples_path, image_path):
    """Writes an image in the format of its file extension."""
    samples = pandas.read_csv(samples_path)
    samples["minutes"] = samples.seconds / 60
    figure = Figure(figsize=(10, 9), layout="constrained")
    panels = figure.subplots(len(TITLES), sharex=True)

    for panel, (metric, title) in zip(panels, TITLES.items(), strict=True):
        for name, series in samples[samples.metric == metric].groupby("series"):
            if metric == "latency":
                series = series[series.minutes < max(1, samples.minutes.max() // 1)]
                by_minute = series.groupby(series.minutes // 1 + 0.5).value
                [line] = panel.semilogy(by_minute.median(), ".-", label=f"{name}, median")
                panel.semilogy(
                    by_minute.max(), ".:", color=line.get_color(), label=f"{name}, maximum"
                )
            elif metric == "disk" or name in LONG_LIVED:
                panel.plot(series.minutes, series.value, label=name)
            else:
                style = {"color": "silver", "linewidth": 0.6, "zorder": 1}
                panel.plot(series.minutes, series.value, label="restarted nodes", **style)

        lines = {line.get_label(): line for line in sorted(panel.lines, key=lambda x: -x.zorder)}
        panel.legend(lines.values(), lines, loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
        panel.set_title(title, loc="left")
        panel.set_ylim(bottom=1 if metric == "latency" else 0)
        panel.grid(alpha=0.3)

    panels[-1].set(xlabel="minutes", xlim=(0, samples.minutes.max()))
    figure.savefig(image_path)
