"""`make bench SUITE=peers`: dlc, Ray Data, Daft and a plain script, in turns. See README.md.

Usage: main.py [PART...], with the variables DLC_BIN, and optionally ROUNDS, SIZE and FIGURES.
"""

import dataclasses
import functools
import operator
import os
import statistics
import sys

import buckets
import engines
import figures
import hosts
import one_machine
import prompts
import scenarios
import urls
import workloads
from rounds import median, noise, take_turns

WORKLOAD_ROUNDS = int(os.environ.get("ROUNDS") or 5)
URL_ROUNDS = int(os.environ.get("ROUNDS") or 3)
SCENARIO_ROUNDS = int(os.environ.get("ROUNDS") or 1)
SIZE = float(os.environ.get("SIZE") or 1)


def compare_workload(name, workload=None):
    workload = workload or workloads.prepare(name, SIZE)
    peaks = one_machine.warm_up(workload)
    measure = functools.partial(one_machine.measure, workload=workload, warm_up_megabytes=peaks)
    prefix = f"peers.{name}"
    samples = take_turns(prefix, one_machine.systems(workload), WORKLOAD_ROUNDS, measure)
    rates = [samples[f"{prefix}.{peer}.rate"] for peer in one_machine.PEERS]
    fastest = max(rates, key=statistics.median)
    leads = list(map(operator.truediv, samples[f"{prefix}.dlc.rate"], fastest))
    return {
        f"{prefix}.images": [len(workload.labels)],
        f"{prefix}.rounds": [WORKLOAD_ROUNDS],
        f"{prefix}.noise": [noise(leads)],
        **samples,
    }


def compare_shards(name):
    workload = workloads.prepare("free", SIZE)
    with buckets.serve(workload) as access:
        return compare_workload(name, dataclasses.replace(workload, bucket=access))


def compare_first_row(name):
    workload = dataclasses.replace(workloads.prepare("small", SIZE), name=name)
    measure = functools.partial(one_machine.measure_first_row, workload=workload)
    return take_turns(f"peers.{name}", one_machine.systems(workload), WORKLOAD_ROUNDS, measure)


def compare_urls(name):
    workload = workloads.prepare("free", SIZE)
    entries = urls.make_list(workload, SIZE)
    measure = functools.partial(urls.measure, workload=workload, urls=entries)
    return take_turns(f"peers.{name}", urls.SYSTEMS, URL_ROUNDS, measure)


def compare_prompts(name):
    hosts.ip("link", "set", "lo", "up")
    samples = {}
    for situation in prompts.SITUATIONS:
        measure = functools.partial(prompts.measure, situation=situation)
        prefix = f"peers.{name}.{situation}"
        samples |= take_turns(prefix, prompts.SYSTEMS, SCENARIO_ROUNDS, measure)
    return samples


def compare_in_engines(name):
    workload = workloads.prepare(name.removeprefix("engines-"), SIZE)
    samples = {}
    for engine in engines.ENGINES:
        for metric, values in engines.measure(engine, workload, WORKLOAD_ROUNDS).items():
            samples[f"peers.{name}.{engine}.{metric}"] = values
        ratios = samples[f"peers.{name}.{engine}.ratio"]
        samples[f"peers.{name}.{engine}.noise"] = [noise(ratios)]
    return samples


def measure_call(name):
    workload = workloads.prepare("free", SIZE)
    prefix = f"peers.{name}"
    return take_turns(prefix, ["dlc"], WORKLOAD_ROUNDS, lambda _: engines.measure_call(workload))


def compare_scenario(name):
    workload = workloads.prepare("small", SIZE)
    measure = functools.partial(scenarios.measure, scenario=name, workload=workload)
    return take_turns(f"peers.cluster.{name}", list(scenarios.CLUSTERS), SCENARIO_ROUNDS, measure)


def main():
    parts = {
        **dict.fromkeys(workloads.IMAGE_COUNTS, compare_workload),
        "free-shards": compare_shards,
        "first-row": compare_first_row,
        "urls": compare_urls,
        "prompts": compare_prompts,
        "engines-free": compare_in_engines,
        "engines-small": compare_in_engines,
        "one-call": measure_call,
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
