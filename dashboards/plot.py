#!/usr/bin/env python3
"""Renders a dashboard as SVG from a running Prometheus server, for documents and reports.

    dashboards/plot.py --prometheus http://127.0.0.1:9090 --minutes 60 --out hour.svg \
        dashboards/grafana/overview.json

Requires only Python. Renders row, stat and time series panels, followed by the alerts that fired.
"""

import argparse
import json
import math
import string
import sys
import time
import urllib.parse
import urllib.request
from xml.sax.saxutils import escape

COLUMN, ROW, GAP = 50, 30, 8  # Dimensions of Grafana's 24-column grid, in pixels.
COLORS = ["#3274d9", "#e0752d", "#37872d", "#a352cc", "#c4162a", "#8f8f00", "#0a9396", "#7a7a7a"]
LEGENDS_MAX = 5


def fetch(server, path, **params):
    url = f"{server}/api/v1/{path}?{urllib.parse.urlencode(params)}"
    with urllib.request.urlopen(url, timeout=30) as response:
        return json.load(response)["data"]["result"]


def query_series(args, target):
    """Yields the label and the (timestamp, value) pairs of each series that a query returns."""
    start = args.end if target.get("instant") else args.start
    if args.instance is None and '="$instance"' in target["expr"]:
        sys.exit("plot.py: this dashboard shows one node; select it with --instance")
    # An unknown variable raises an error, instead of producing an empty panel.
    query = string.Template(target["expr"]).substitute(
        job=args.job,
        instance=args.instance or ".*",
        shard=".*",
        __rate_interval=f"{max(60, math.ceil(4 * args.step))}s",
        __range=f"{args.minutes}m",
    )
    for result in fetch(
        args.prometheus, "query_range", query=query, start=start, end=args.end, step=args.step
    ):
        label = target.get("legendFormat", "")
        for name, value in result["metric"].items():
            label = label.replace("{{" + name + "}}", value)
        points = [(timestamp, float(value)) for timestamp, value in result["values"]]
        yield label, [(timestamp, value) for timestamp, value in points if math.isfinite(value)]


def format_value(value, unit):
    """Formats a value the way Grafana does."""
    if unit == "percentunit":
        return f"{100 * value:.3g} %"
    if unit == "s" and 0 < value < 1:
        return f"{1000 * value:.3g} ms"
    base, prefixes = (
        (1024, ["", " Ki", " Mi", " Gi", " Ti"])
        if unit == "bytes"
        else (1000, ["", " k", " M", " G"])
    )
    power = 0
    while abs(value) >= base and power + 1 < len(prefixes):
        value, power = value / base, power + 1
    suffix = {"s": " s", "bytes": "B" if power else " B", "ops": "/s"}.get(unit, "")
    return f"{value:.3g}{prefixes[power]}{suffix}"


def format_stat(value, defaults):
    """Formats the value of a stat panel, which may map it to a text."""
    for mapping in defaults.get("mappings", []):
        if text := mapping["options"].get(f"{value:g}", {}).get("text"):
            return text
    return format_value(value, defaults.get("unit"))


def draw_chart(args, lines, unit, left, top, width, height):
    """Draws a time series chart with axis labels and a legend."""
    base, right = top + height - 34, left + width - 10
    left, top = left + 62, top + 30
    highest = max((value for _, points in lines for _, value in points), default=0) or 1
    x_position = lambda timestamp: (
        left + (timestamp - args.start) / (args.end - args.start) * (right - left)
    )
    for fraction in (0, 0.5, 1):
        y = base - fraction * (base - top)
        yield f'<path d="M{left} {y:.1f}H{right}" stroke="#e3e3e3"/>'
        yield f'<text x="{left - 6}" y="{y + 4:.1f}" text-anchor="end" fill="#666">{format_value(fraction * highest, unit)}</text>'
    for fraction in (0, 0.5, 1):
        timestamp = args.start + fraction * (args.end - args.start)
        minutes = round((timestamp - args.start) / 60)
        anchor = {0: "start", 0.5: "middle", 1: "end"}[fraction]
        yield f'<text x="{x_position(timestamp):.1f}" y="{base + 14}" text-anchor="{anchor}" fill="#666">{minutes} min</text>'
    x = left
    for color, (label, points) in zip(COLORS * 9, lines):
        path, previous = "", -math.inf
        for timestamp, value in points:
            # Leave a gap where samples are missing, such as while a node is down.
            path += "M" if timestamp - previous > 1.5 * args.step else "L"
            path += f"{x_position(timestamp):.1f},{base - value / highest * (base - top):.1f}"
            previous = timestamp
        yield f'<path d="{path}" fill="none" stroke="{color}" stroke-width="1.5"/>'
        if label and x < right - 40 and len(lines) <= LEGENDS_MAX:
            yield f'<text x="{x}" y="{base + 29}" fill="{color}">{escape(label)}</text>'
            x += 7.5 * len(label) + 14


def draw_dashboard(args, dashboard):
    bottom = 0
    for panel in dashboard["panels"]:
        grid = panel["gridPos"]
        left, top = grid["x"] * COLUMN + GAP, grid["y"] * ROW + 40
        width, height = grid["w"] * COLUMN - GAP, grid["h"] * ROW - GAP
        bottom = max(bottom, top + height)
        if panel["type"] == "row":
            yield f'<text x="{left}" y="{top + 18}" font-weight="bold" font-size="14">{escape(panel["title"])}</text>'
            continue
        if panel["type"] not in ("stat", "timeseries"):
            sys.exit(f"plot.py: cannot render {panel['type']} panels")
        yield f'<rect x="{left}" y="{top}" width="{width}" height="{height}" fill="#fff" stroke="#d5d5d5"/>'
        yield f'<text x="{left + 10}" y="{top + 18}" font-weight="bold">{escape(panel["title"])}</text>'
        defaults = panel["fieldConfig"]["defaults"]
        lines = [line for target in panel.get("targets", []) for line in query_series(args, target)]
        if not lines:
            print(f"plot.py: no data for {panel['title']!r}", file=sys.stderr)
        if panel["type"] == "stat":
            last = [format_stat(points[-1][1], defaults) for _, points in lines if points]
            yield f'<text x="{left + 10}" y="{top + 70}" font-size="28">{escape(", ".join(last) or "no data")}</text>'
        else:
            yield from draw_chart(args, lines, defaults.get("unit"), left, top, width, height)
    alerts = fetch(
        args.prometheus,
        "query_range",
        query='ALERTS{alertstate="firing"}',
        start=args.start,
        end=args.end,
        step=15,
    )
    names = sorted({result["metric"]["alertname"] for result in alerts})
    yield f'<text x="{GAP}" y="{bottom + 24}">Alerts that fired: {", ".join(names) or "none"}</text>'
    yield f"<!-- {bottom + 40} -->"


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("dashboard", help="a file in dashboards/grafana, except runbook.json")
    parser.add_argument("--prometheus", default="http://127.0.0.1:9090")
    parser.add_argument("--job", default="roost")
    parser.add_argument("--instance", help="a node's instance label; required for node.json")
    parser.add_argument("--minutes", type=int, default=60, help="length of the time range")
    parser.add_argument(
        "--end",
        type=float,
        default=time.time(),
        help="end of the time range, in Unix seconds [default: now]",
    )
    parser.add_argument("--out", required=True)
    args = parser.parse_args()
    args.start = args.end - 60 * args.minutes
    args.step = max(5, (args.end - args.start) / 240)
    with open(args.dashboard) as file:
        dashboard = json.load(file)
    *parts, height = draw_dashboard(args, dashboard)
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {24 * COLUMN + GAP} {height.split()[1]}" font-family="sans-serif" font-size="12">'
    title = f'<text x="{GAP}" y="26" font-size="18">{escape(dashboard["title"])}</text>'
    with open(args.out, "w") as file:
        file.write(
            "\n".join(
                [
                    head,
                    '<rect width="100%" height="100%" fill="#f7f7f7"/>',
                    title,
                    *parts,
                    "</svg>\n",
                ]
            )
        )


if __name__ == "__main__":
    main()
