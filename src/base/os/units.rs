//! Formats durations, sizes and rates for people, rounded to a few digits.

use indicatif::HumanCount;

/// Formats a time, as in "0.4 s", "3 min 20 s" or "2 h 5 min".
pub fn format_seconds(seconds: f64) -> String {
    let whole = seconds.round() as u64;
    match whole {
        ..60 => format!("{} s", format_number(seconds)),
        60..3_600 => format!("{} min {} s", whole / 60, whole % 60),
        _ => format!("{} h {} min", HumanCount(whole / 3_600), whole % 3_600 / 60),
    }
}

/// Formats a size in decimal units, as in "512 B", "6.3 MB" or "88 MB".
pub fn format_bytes(bytes: u64) -> String {
    for (unit, size) in [("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)] {
        if bytes as f64 >= size {
            return format!("{} {unit}", format_number(bytes as f64 / size));
        }
    }
    format!("{bytes} B")
}

/// Formats a number that is not negative, as in "0.04", "6.3" or "1,250".
pub fn format_number(number: f64) -> String {
    match number {
        ..0.095 => format!("{number:.2}"),
        ..9.95 => format!("{number:.1}"),
        _ => HumanCount(number.round() as u64).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_carries_into_the_next_unit() {
        let times = [0.04, 9.96, 59.6, 200.0, 3_599.7].map(format_seconds);
        assert_eq!(times, ["0.04 s", "10 s", "1 min 0 s", "3 min 20 s", "1 h 0 min"]);
        assert_eq!([999, 6_260_000, 88_249_960].map(format_bytes), ["999 B", "6.3 MB", "88 MB"]);
    }
}
