//! The types of [kept columns](crate::source::kept). They mirror Arrow's types, whose own
//! definition cannot be stored, because its layout changes between releases.

use std::cell::Cell;
use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::encoding::binary::{decode, encode};

/// Types nest at most this deeply, so that a forged type cannot overflow the stack.
const DEPTH_MAX: usize = 24;
/// The maximum size of a serialized type, which is stored in the Raft log.
const TYPE_BYTES_MAX: usize = 16 << 10;

/// The type of a kept column. Any value may be null, at any depth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptType {
    /// UTF-8 text.
    Text,
    /// A signed 64-bit integer.
    Integer,
    /// A 64-bit float.
    Double,
    /// True or false.
    Boolean,
    /// The type of a column that has only nulls.
    Null,
    /// A signed integer of 8, 16 or 32 bits.
    ShortInteger(u8),
    /// An unsigned integer of this many bits.
    Unsigned(u8),
    /// A float of 16 or 32 bits.
    ShortFloat(u8),
    /// An exact decimal number.
    Decimal {
        /// The width in Arrow: 32, 64, 128 or 256.
        bits: u16,
        /// The number of digits.
        precision: u8,
        /// The number of digits after the point.
        scale: u8,
    },
    /// A calendar day.
    Date,
    /// A time of day.
    Time(TimeUnit),
    /// An instant with the time zone in which it is shown. With `None`, a local date and time.
    Timestamp(TimeUnit, Option<String>),
    /// A length of time.
    Duration(TimeUnit),
    /// Any number of bytes.
    Binary,
    /// A byte string of this fixed length.
    FixedBinary(u16),
    /// A list of this type.
    List(#[serde(deserialize_with = "nested")] Box<KeptType>),
    /// Fields with distinct names.
    Struct(#[serde(deserialize_with = "nested")] Vec<KeptField>),
    /// Pairs of a key and a value.
    Map(#[serde(deserialize_with = "nested")] Box<[KeptType; 2]>),
    /// The inner type with a special Arrow layout or meaning. Parquet stores it like the inner
    /// type.
    Represented(Representation, #[serde(deserialize_with = "nested")] Box<KeptType>),
}

/// The room that a value takes in the arrays of Arrow. A *slot* stands for about 16 bytes of memory
/// in an encoder or a decoder.
///
/// A struct has a slot for each of its fields, even if the struct is null. A few bytes of a dataset
/// can therefore stand for a thousand slots.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slots {
    /// The number of 16-byte slots that a value takes if all its lists are empty.
    per_value: usize,
    /// The estimated memory that each list element or map entry adds to a column's value, in slots
    /// of about 16 bytes. If the column's type has several lists or maps, the largest element type
    /// determines this estimate.
    per_element: usize,
}

impl Slots {
    /// Returns an upper bound on the memory of a value, in slots of about 16 bytes. `elements` is
    /// the total number of elements in all its lists.
    pub fn with_elements(self, elements: usize) -> usize {
        self.per_element.saturating_mul(elements).saturating_add(self.per_value)
    }
}

/// The name and the type of a field of a struct.
pub type KeptField = (String, KeptType);

/// How Arrow holds or interprets the values of a type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Representation {
    /// Text, bytes or a list with 64-bit offsets.
    Large,
    /// Text, bytes or a list in one of Arrow's view layouts, such as `Utf8View`.
    View,
    /// Text or bytes in a dictionary, as for a categorical.
    Dictionary,
    /// Lists that all have this length.
    FixedLength(u32),
    /// An extension type.
    Extension {
        /// The name of the extension type, such as `arrow.uuid`.
        name: String,
        /// The serialized parameters of the extension type.
        metadata: String,
    },
}

/// The resolution of a time, coarsest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum TimeUnit {
    Second,
    Millisecond,
    Microsecond,
    Nanosecond,
}

impl TimeUnit {
    /// Returns the length of the unit in nanoseconds.
    pub fn nanoseconds(self) -> i128 {
        1_000_i128.pow(TimeUnit::Nanosecond as u32 - self as u32)
    }
}

impl KeptType {
    /// Returns the type without its [`Representation`].
    pub fn plain(&self) -> &KeptType {
        if let KeptType::Represented(_, inner) = self { inner.plain() } else { self }
    }

    /// Returns whether the type is text, an integer, a float or a boolean.
    pub fn is_printable(&self) -> bool {
        use KeptType::{Boolean, Double, Integer, ShortFloat, ShortInteger, Text, Unsigned};
        matches!(
            self.plain(),
            Text | Boolean | Integer | ShortInteger(_) | Unsigned(_) | Double | ShortFloat(_)
        )
    }

    /// Estimates the memory that a value of this type takes in an Arrow array, in 16-byte slots.
    pub fn slots(&self) -> Slots {
        let mut per_element = 0;
        let per_value = self.count_slots(&mut per_element);
        Slots { per_value, per_element }
    }

    /// Estimates a value's size in an Arrow array, in 16-byte slots, without the elements of its
    /// lists and maps. Raises `widest` to the size of the largest such element.
    fn count_slots(&self, widest: &mut usize) -> usize {
        let mut element_slots = 0;
        let mut slots = 1;
        match self.plain() {
            KeptType::FixedBinary(bytes) => slots += usize::from(*bytes) / 16,
            KeptType::Struct(fields) => {
                for (_, field) in fields {
                    slots += field.count_slots(widest);
                }
            }
            KeptType::List(element) => element_slots = element.count_slots(widest),
            KeptType::Map(entry) => {
                element_slots = 1 + entry[0].count_slots(widest) + entry[1].count_slots(widest);
            }
            _ => {}
        }
        *widest = element_slots.max(*widest);
        slots
    }

    /// Returns whether the type's definition is small and shallow enough for the Raft log.
    pub fn is_within_limits(&self) -> bool {
        let bytes = encode(self);
        bytes.len() <= TYPE_BYTES_MAX && decode::<KeptType>(&bytes).is_ok()
    }
}

impl fmt::Display for KeptType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let symbol = |unit: &TimeUnit| ["s", "ms", "us", "ns"][*unit as usize];
        match self {
            KeptType::Text => write!(f, "string"),
            KeptType::Integer => write!(f, "int64"),
            KeptType::Double => write!(f, "float64"),
            KeptType::Boolean => write!(f, "bool"),
            KeptType::Null => write!(f, "null"),
            KeptType::ShortInteger(bits) => write!(f, "int{bits}"),
            KeptType::Unsigned(bits) => write!(f, "uint{bits}"),
            KeptType::ShortFloat(bits) => write!(f, "float{bits}"),
            KeptType::Decimal { precision, scale, .. } => {
                write!(f, "decimal[{precision}, {scale}]")
            }
            KeptType::Date => write!(f, "date"),
            KeptType::Time(unit) => write!(f, "time[{}]", symbol(unit)),
            KeptType::Timestamp(unit, None) => write!(f, "timestamp[{}]", symbol(unit)),
            KeptType::Timestamp(unit, Some(zone)) => {
                write!(f, "timestamp[{}, {zone}]", symbol(unit))
            }
            KeptType::Duration(unit) => write!(f, "duration[{}]", symbol(unit)),
            KeptType::Binary => write!(f, "binary"),
            KeptType::FixedBinary(bytes) => write!(f, "binary[{bytes}]"),
            KeptType::List(element) => write!(f, "list<{element}>"),
            KeptType::Struct(fields) => {
                let fields = fields.iter().map(|(name, kind)| format!("{name}: {kind}"));
                write!(f, "struct<{}>", Vec::from_iter(fields).join(", "))
            }
            KeptType::Map(entry) => write!(f, "map<{}, {}>", entry[0], entry[1]),
            KeptType::Represented(Representation::Extension { name, .. }, _) => f.write_str(name),
            KeptType::Represented(_, inner) => inner.fmt(f),
        }
    }
}

/// Deserializes the types inside a type, up to [`DEPTH_MAX`].
fn nested<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    thread_local! {
        static DEPTH: Cell<usize> = const { Cell::new(0) };
    }
    let depth = DEPTH.get();
    if depth == DEPTH_MAX {
        return Err(D::Error::custom("a type is nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let inner = T::deserialize(deserializer);
    DEPTH.set(depth);
    inner
}
