"""Measures several systems in turns, so that a slow minute of the machine hits all of them."""

import statistics


def median(values):
    """Returns None if the job failed in any round."""
    return None if None in values else statistics.median(values)


def take_turns(prefix, systems, rounds, measure):
    """Returns the samples of each metric by its id. Each round begins with another system."""
    samples = {}
    for number in range(rounds):
        print(f"{prefix}: round {number + 1} of {rounds}")
        first = number % len(systems)
        for system in systems[first:] + systems[:first]:
            for metric, value in measure(system).items():
                samples.setdefault(f"{prefix}.{system}.{metric}", []).append(value)
    return samples
