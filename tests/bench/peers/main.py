"""`make bench SUITE=peers`: dlc, Ray Data, Daft and a plain script, in turns. See README.md.

Usage: main.py [PART...], with the variables DLC_BIN, and optionally ROUNDS, SIZE and FIGURES.
"""

import dataclasses
import functools
import os
import sys

import buckets
import engines
import figures
import hosts
import one_machine
import prompts
import scenarios
import workloads
from rounds import median, take_turns

WORKLOAD_ROUNDS = int(os.environ.get("ROUNDS") or 3)
SCENARIO_ROUNDS = int(os.environ.get("ROUNDS") or 1)
SIZE = float(os.environ.get("SIZE") or 1)


def compare_workload(name, workload=None):
    workload = workload or workloads.prepare(name, SIZE)
    peaks = one_machine.warm_up(workload)
    measure = functools.partial(one_machine.measure, workload=workload, warm_up_megabytes=peaks)
    return take_turns(f"peers.{name}", one_machine.SYSTEMS, WORKLOAD_ROUNDS, measure)


def compare_shards(name):
    workload = workloads.prepare("free", SIZE)
    with buckets.serve(workload) as access:
        return compare_workload(name, dataclasses.replace(workload, bucket=access))


def compare_prompts(name):
    hosts.ip("link", "set", "lo", "up")
    samples = {}
    for situation in prompts.SITUATIONS:
        measure = functools.partial(prompts.measure, situation=situation)
        prefix = f"peers.{name}.{situation}"
        samples |= take_turns(prefix, prompts.SYSTEMS, SCENARIO_ROUNDS, measure)
    return samples


def compare_in_engines(name):
    workload = workloads.prepare("free", SIZE)
    samples = {}
    for engine in engines.ENGINES:
        for metric, values in engines.measure(engine, workload, WORKLOAD_ROUNDS).items():
            samples[f"peers.{name}.{engine}.{metric}"] = values
    return samples


def compare_scenario(name):
    workload = workloads.prepare("small", SIZE)
    measure = functools.partial(scenarios.measure, scenario=name, workload=workload)
    return take_turns(f"peers.cluster.{name}", list(scenarios.CLUSTERS), SCENARIO_ROUNDS, measure)


def main():
    parts = {
        **dict.fromkeys(workloads.IMAGE_COUNTS, compare_workload),
        "free-shards": compare_shards,
        "prompts": compare_prompts,
        "engines": compare_in_engines,
        **dict.fromkeys(scenarios.SCENARIOS, compare_scenario),
    }
    selected = sys.argv[1:] or list(parts)
    if not set(selected) <= set(parts):
        sys.exit(f"error: PARTS selects from: {' '.join(parts)}")
    hosts.create_bridge()
    path = figures.data_file()
    for name in selected:
        samples = parts[name](name)
        if path:
            figures.record(path, {metric: median(values) for metric, values in samples.items()})
    print(f"The medians are in {path}." if path else "This was a trial, so nothing is stored.")


if __name__ == "__main__":
    main()
