//! Tests of the arithmetic of stride scheduling, and of its bound.

use dlc_types::Rng;

use super::{FairShare, Standing};

#[test]
fn virtual_times_are_compared_by_weight_and_exactly() {
    // The arguments are the batch size, the weight and the queries served so far.
    let mut light = FairShare::new(3, 1, 0);
    let mut heavy = FairShare::new(3, 3, 0);
    light.record_dispatch(1);
    heavy.record_dispatch(2);
    assert!(heavy.virtual_time < light.virtual_time, "2/3 is less than 1");
    heavy.record_dispatch(1);
    assert_eq!(heavy.virtual_time, light.virtual_time);
    // Floats with 53 bits cannot distinguish these two.
    let mut large = FairShare::new(1, 7, 0);
    large.record_surplus((1 << 60) + 1);
    let mut larger = FairShare::new(1, 7, 0);
    larger.record_surplus((1 << 60) + 2);
    assert!(large.virtual_time < larger.virtual_time);
}

#[test]
fn fairness_bound_holds_for_random_histories() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut states: Vec<FairShare> = Vec::new();
        for _ in 0..400 {
            let smallest = |states: &[FairShare]| {
                let best = states.iter().enumerate().min_by_key(|(_, state)| state.virtual_time);
                best.map(|(number, _)| number)
            };
            match (rng.below(20), smallest(&states)) {
                (0, found) if states.len() < 5 => {
                    let batch = 1 + rng.below(64) as u32;
                    let weight = 1 + rng.below(7) as u32;
                    let mut state = FairShare::new(batch, weight, rng.below(1_000));
                    state.enter(Standing::Competing, found.map(|number| &states[number]));
                    states.push(state);
                }
                (1 | 2, Some(_)) => {
                    let number = rng.below(states.len() as u64) as usize;
                    let served = states[number].served + rng.below(50);
                    states[number].set_served(served.saturating_sub(25));
                }
                (_, Some(number)) => {
                    let queries = 1 + rng.below(states[number].batch.into());
                    states[number].record_dispatch(queries as u32);
                }
                _ => {}
            }
            for ahead in &states {
                for behind in &states {
                    assert!(ahead.is_within_bound(behind), "seed {seed}: {states:?}");
                }
            }
        }
    }
}

#[test]
fn the_bound_is_one_batch_without_failures() {
    let mut ahead = FairShare::new(4, 2, 0);
    let behind = FairShare::new(4, 2, 0);
    ahead.record_dispatch(4);
    assert!(ahead.is_within_bound(&behind));
    ahead.record_dispatch(1);
    assert!(!ahead.is_within_bound(&behind));
}
