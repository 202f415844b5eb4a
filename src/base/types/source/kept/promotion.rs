//! Finds the type that holds the values of two types.
//!
//! The rules follow pyarrow's `unify_schemas(promote_options="permissive")`, except that no value
//! may be rounded, and that different Arrow layouts of one type are always compatible.

use crate::encoding::stored::since;
use serde::{Deserialize, Serialize};

use super::types::{KeptField, KeptType, Representation, TimeUnit};

/// Each width of a float, with the bits of the integers that it holds exactly.
const FLOAT_BITS: [(u8, u8); 3] = [(16, 11), (32, 24), (64, 53)];
/// Each width of a decimal, with its largest precision.
const DECIMAL_DIGITS: [(u16, u8); 4] = [(32, 9), (64, 18), (128, 38), (256, 76)];

/// How large the values of a column are. Some promotions are exact only for small values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The number of bits that the column's integers need in two's complement, without the sign.
    integer_bits: u8,
    /// The number of bits that the column's timestamps or durations need as nanoseconds, without
    /// the sign.
    time_bits: u8,
    /// The bit length of the largest element count of any value. A value's count is the total over
    /// all its nested lists.
    #[serde(deserialize_with = "since::<3, _, _>")]
    element_bits: u8,
}

impl Extent {
    /// Measures the magnitude of one integer.
    pub fn of_integer(number: i128) -> Extent {
        Extent { integer_bits: significant_bits(number), ..Extent::default() }
    }

    /// Measures the magnitude of one timestamp or duration.
    pub fn of_time(nanoseconds: i128) -> Extent {
        Extent { time_bits: significant_bits(nanoseconds), ..Extent::default() }
    }

    /// Measures the size of one value of a column, whose lists have `count` elements in total.
    pub fn of_elements(count: usize) -> Extent {
        Extent { element_bits: significant_bits(count as i128), ..Extent::default() }
    }

    /// Returns a number that is larger than the number of list elements in any value.
    pub(super) fn elements_bound(self) -> usize {
        2_usize.saturating_pow(self.element_bits.into())
    }

    /// Returns the extent that covers the values of both extents.
    pub fn merge(self, other: Extent) -> Extent {
        Extent {
            integer_bits: self.integer_bits.max(other.integer_bits),
            time_bits: self.time_bits.max(other.time_bits),
            element_bits: self.element_bits.max(other.element_bits),
        }
    }

    /// Returns the finer of two units, if all times still fit into 64 bits in that unit.
    fn finer(self, first: TimeUnit, second: TimeUnit) -> Option<TimeUnit> {
        let unit = first.max(second);
        (u32::from(self.time_bits) < i64::BITS + unit.nanoseconds().ilog2()).then_some(unit)
    }
}

/// Counts the bits of `number` in two's complement, without the sign.
fn significant_bits(number: i128) -> u8 {
    (i128::BITS - number.max(!number).leading_zeros()) as u8
}

impl KeptType {
    /// Returns the type that holds all values of both types exactly, or `None` if there is no such
    /// type. `extent` bounds the magnitude of the values that actually occur.
    pub fn promote(&self, other: &KeptType, extent: Extent) -> Option<KeptType> {
        if self == other {
            return Some(self.clone());
        }
        promote_containers(self, other, extent)
            .or_else(|| promote_scalars(self, other, extent))
            .or_else(|| promote_scalars(other, self, extent))
    }

    /// Returns the bits of an integer type, without its sign.
    fn integer_bits(&self) -> Option<u8> {
        match *self {
            KeptType::Integer => Some(63),
            KeptType::ShortInteger(bits @ 8..=32) => Some(bits - 1),
            KeptType::Unsigned(bits @ 8..=64) => Some(bits),
            _ => None,
        }
    }
}

/// Returns a common type for the values of `first` and `second`, if there is any. Handles nulls,
/// nested types, and types with a [`Representation`].
fn promote_containers(first: &KeptType, second: &KeptType, extent: Extent) -> Option<KeptType> {
    use KeptType::{List, Map, Null, Represented, Struct};
    use Representation::{Extension, Large};
    let promote = |first: &KeptType, second| first.promote(second, extent);
    Some(match (first, second) {
        (Null, other) | (other, Null) => other.clone(),
        // Equal values of two extension types may mean different things, such as days and months.
        (Represented(Extension { .. }, _), Represented(Extension { .. }, _)) => return None,
        (Represented(Extension { .. }, storage), other)
        | (other, Represented(Extension { .. }, storage)) => {
            if storage.plain() != other.plain() {
                return None;
            }
            other.clone()
        }
        (Represented(shared, first), Represented(other, second)) if shared == other => {
            Represented(shared.clone(), promote(first, second)?.into())
        }
        (Represented(Large, _), _) | (_, Represented(Large, _)) => {
            Represented(Large, promote(first.plain(), second.plain())?.into())
        }
        (Represented(..), _) | (_, Represented(..)) => promote(first.plain(), second.plain())?,
        (List(first), List(second)) => List(promote(first, second)?.into()),
        (Map(first), Map(second)) => {
            Map([promote(&first[0], &second[0])?, promote(&first[1], &second[1])?].into())
        }
        (Struct(first), Struct(second)) => Struct(merge_fields(first, second, extent)?),
        _ => return None,
    })
}

fn merge_fields(
    first: &[KeptField],
    second: &[KeptField],
    extent: Extent,
) -> Option<Vec<KeptField>> {
    let mut fields = first.to_vec();
    for (name, kind) in second {
        match fields.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = known.promote(kind, extent)?,
            None => fields.push((name.clone(), kind.clone())),
        }
    }
    Some(fields)
}

/// Promotes two scalar types. Each pair is matched in one order only, so callers must try both.
fn promote_scalars(first: &KeptType, second: &KeptType, extent: Extent) -> Option<KeptType> {
    use KeptType::*;
    Some(match (first, second) {
        (Binary | FixedBinary(_), FixedBinary(_) | Text) => Binary,
        (Time(first), Time(second)) => Time(*first.max(second)),
        (Duration(first), Duration(second)) => Duration(extent.finer(*first, *second)?),
        (Timestamp(first, zone), Timestamp(second, other)) if zone == other => {
            Timestamp(extent.finer(*first, *second)?, zone.clone())
        }
        (Double, ShortFloat(_)) => Double,
        (ShortFloat(first), ShortFloat(second)) => ShortFloat(*first.max(second)),
        // A decimal of up to 15 digits is safe: the nearest double prints as the same digits.
        (Double | ShortFloat(_), Decimal { precision, .. }) => {
            if u32::from(*precision) > f64::DIGITS {
                return None;
            }
            Double
        }
        (Double, integer) => float_for(64, integer.integer_bits()?, extent)?,
        (ShortFloat(bits), integer) => float_for(*bits, integer.integer_bits()?, extent)?,
        (Decimal { .. }, _) => decimal_for([first, second])?,
        (Unsigned(first), Unsigned(second)) => Unsigned(*first.max(second)),
        _ => match first.integer_bits()?.max(second.integer_bits()?) {
            bits @ ..32 => ShortInteger((bits + 1).next_power_of_two()),
            // An unsigned 64-bit type fits only if none of its values needs the highest bit.
            bits if bits.min(extent.integer_bits) < 64 => Integer,
            _ => return None,
        },
    })
}

/// Returns the smallest float type of at least `bits_min` bits that represents all integers of
/// `integer_bits` bits exactly, or else a double if the column's actual values (`extent`) fit.
fn float_for(bits_min: u8, integer_bits: u8, extent: Extent) -> Option<KeptType> {
    match FLOAT_BITS.iter().find(|(bits, exact)| *bits >= bits_min && *exact >= integer_bits) {
        Some((64, _)) => Some(KeptType::Double),
        Some((bits, _)) => Some(KeptType::ShortFloat(*bits)),
        // No float holds the whole type, but a double may hold the values that occur.
        None if u32::from(extent.integer_bits) <= f64::MANTISSA_DIGITS => Some(KeptType::Double),
        None => None,
    }
}

/// Returns a decimal that holds these decimals or integers.
fn decimal_for(kinds: [&KeptType; 2]) -> Option<KeptType> {
    let mut bits_min = 0;
    let mut whole_digits = 0;
    let mut scale_max = 0;
    for kind in kinds {
        if let KeptType::Decimal { bits, precision, scale } = *kind {
            bits_min = bits.max(bits_min);
            whole_digits = precision.checked_sub(scale)?.max(whole_digits);
            scale_max = scale.max(scale_max);
        } else {
            whole_digits = whole_digits.max((1_u128 << kind.integer_bits()?).ilog10() as u8 + 1);
        }
    }
    let precision = whole_digits.checked_add(scale_max)?;
    let mut widths = DECIMAL_DIGITS.into_iter();
    let (bits, _) = widths.find(|(bits, digits)| *bits >= bits_min && *digits >= precision)?;
    Some(KeptType::Decimal { bits, precision, scale: scale_max })
}
