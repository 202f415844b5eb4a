use super::KeptType::*;
use super::TimeUnit::{Millisecond, Nanosecond};
use super::*;

/// Returns the common type of two columns, and checks that their order does not matter. `extent`
/// says how large their values are.
fn promote(first: &KeptType, second: &KeptType, extent: Extent) -> Option<KeptType> {
    let promoted = first.promote(second, extent);
    assert_eq!(promoted, second.promote(first, extent), "{first} and {second}");
    promoted
}

#[test]
fn types_are_promoted_in_either_order() {
    let decimal = |bits, precision, scale| Decimal { bits, precision, scale };
    let large = |kind: KeptType| Represented(Representation::Large, kind.into());
    let vector =
        |length| Represented(Representation::FixedLength(length), List(Text.into()).into());
    let field = |name: &str, kind| (name.to_string(), kind);
    for (first, second, expected) in [
        (Null, Date, Some(Date)),
        (ShortInteger(8), Unsigned(8), Some(ShortInteger(16))),
        (ShortInteger(8), Unsigned(32), Some(Integer)),
        (ShortInteger(16), ShortFloat(16), Some(ShortFloat(32))),
        (ShortInteger(32), ShortFloat(32), Some(Double)),
        (decimal(128, 38, 0), decimal(128, 5, 2), Some(decimal(256, 40, 2))),
        (decimal(128, 5, 2), Integer, Some(decimal(128, 21, 2))),
        (large(Text), FixedBinary(2), Some(large(Binary))),
        (vector(2), vector(3), Some(List(Text.into()))),
        (
            Struct(vec![field("a", Integer)]),
            Struct(vec![field("a", Null), field("b", Text)]),
            Some(Struct(vec![field("a", Integer), field("b", Text)])),
        ),
        (Text, Integer, None),
        (Boolean, Integer, None),
        (decimal(128, 20, 2), Double, None),
        (Timestamp(Millisecond, None), Timestamp(Millisecond, Some("UTC".into())), None),
    ] {
        assert_eq!(promote(&first, &second, Extent::default()), expected, "{first} and {second}");
    }
}

#[test]
fn a_promotion_is_refused_if_it_would_change_a_value() {
    for (first, second, extent_of, limit) in [
        (Integer, Double, Extent::of_integer as fn(i128) -> Extent, 1 << 53),
        (Unsigned(64), Integer, Extent::of_integer, 1 << 63),
        (Duration(Millisecond), Duration(Nanosecond), Extent::of_time, 1 << 63),
    ] {
        assert_eq!(promote(&first, &second, extent_of(limit - 1)).as_ref(), Some(&second));
        assert_eq!(promote(&first, &second, extent_of(limit + 1)), None);
    }
}

#[test]
fn a_forged_type_cannot_overflow_the_stack() {
    let list = crate::encode(&List(Text.into()));
    // The encoding is the variant tag of `List`, and then the tag of `Text`. Each further copy of
    // the first tag nests the type one level deeper.
    let tag = &list[..list.len() / 2];
    assert!(crate::decode::<KeptType>(&[tag, &list].concat()).is_ok());
    assert!(crate::decode::<KeptType>(&[tag.repeat(100_000), list].concat()).is_err());
}
