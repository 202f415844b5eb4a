"""Hypothesis strategies for Arrow columns of any type that Parquet can hold."""

import datetime
from decimal import Decimal

import pyarrow as pa
from hypothesis import strategies as st

INTEGERS = [pa.type_for_alias(f"{sign}int{bits}") for sign in ["", "u"] for bits in [8, 16, 32, 64]]
FLOATS = [pa.float16(), pa.float32(), pa.float64()]
TEXTS = [pa.string(), pa.large_string(), pa.string_view()]
BINARIES = [pa.binary(), pa.large_binary(), pa.binary_view()]
DECIMALS = [pa.decimal128(5, 2), pa.decimal128(18, 0), pa.decimal128(38, 9)]
TIMES = [pa.date32(), pa.time32("ms"), pa.time64("us"), pa.time64("ns")]
CATEGORY = pa.dictionary(pa.int32(), pa.string())

units = st.sampled_from(["s", "ms", "us", "ns"])
scalar_types = st.one_of(
    *map(st.sampled_from, [INTEGERS, FLOATS, TEXTS, BINARIES, DECIMALS, TIMES]),
    st.sampled_from([pa.bool_(), pa.null(), pa.binary(3)]),
    st.builds(pa.timestamp, units, st.sampled_from([None, "UTC", "Asia/Tokyo"])),
    st.builds(pa.duration, units),
)


def nested_types(inner):
    return st.one_of(
        st.builds(pa.list_, inner),
        st.builds(pa.large_list, inner),
        st.builds(pa.list_, inner, st.integers(1, 3)),
        st.builds(pa.map_, st.sampled_from([pa.string(), pa.int32()]), inner),
        st.builds(pa.struct, st.dictionaries(st.sampled_from("xyz"), inner, min_size=1)),
    )


types = st.one_of(
    scalar_types,
    st.recursive(scalar_types, nested_types, max_leaves=4),
    st.sampled_from([CATEGORY, pa.uuid(), pa.decimal256(50, 3)]),
)

# The first alphabet has the delimiters, quotes and escapes that often break parsers.
texts = st.one_of(
    st.text("a1 ,;\t|\"'\\\n\r#é", max_size=8),
    st.text(max_size=8),
    st.sampled_from(["", "007", "1e5", "NA", "null", "true"]),
)


def similar_types(kind):
    """The types that another writer, or another day's data, may give the same column."""
    for family in [INTEGERS + FLOATS, TEXTS, BINARIES, DECIMALS]:
        if kind in family:
            return st.sampled_from(family)
    if pa.types.is_timestamp(kind):
        return st.builds(pa.timestamp, units, st.just(kind.tz))
    if pa.types.is_list(kind):
        return st.builds(pa.list_, similar_types(kind.value_type))
    return st.sampled_from([kind, pa.null()])


def is_list(kind):
    return isinstance(kind, (pa.ListType, pa.LargeListType, pa.FixedSizeListType))


def values(kind):
    return st.one_of(present_values(kind), st.none())


def present_values(kind):
    if pa.types.is_map(kind):
        return st.dictionaries(present_values(kind.key_type), values(kind.item_type), max_size=2)
    if pa.types.is_fixed_size_list(kind):
        return st.lists(values(kind.value_type), min_size=kind.list_size, max_size=kind.list_size)
    if is_list(kind):
        return st.lists(values(kind.value_type), max_size=3)
    if pa.types.is_struct(kind):
        return st.fixed_dictionaries({field.name: values(field.type) for field in kind})
    return scalar_values(kind)


def scalar_values(kind):
    if kind in INTEGERS:
        lowest = -(2 ** (kind.bit_width - 1)) if pa.types.is_signed_integer(kind) else 0
        return st.integers(lowest, lowest + 2**kind.bit_width - 1)
    if kind in FLOATS:
        return st.floats(width=kind.bit_width)
    if kind in [*TEXTS, CATEGORY]:
        return texts
    if kind in BINARIES:
        return st.binary(max_size=20)
    if kind in [pa.binary(3), pa.uuid()]:
        return st.binary(min_size=kind.byte_width, max_size=kind.byte_width)
    if pa.types.is_decimal(kind):
        digits = st.integers(1 - 10**kind.precision, 10**kind.precision - 1)
        return digits.map(lambda number: Decimal(f"{number}e-{kind.scale}"))
    if pa.types.is_timestamp(kind):
        return st.datetimes(datetime.datetime(1900, 1, 1), datetime.datetime(2200, 1, 1))
    if pa.types.is_duration(kind):
        return st.integers(-(10**9), 10**9)
    if pa.types.is_time(kind):
        return st.times()
    return {pa.date32(): st.dates(), pa.bool_(): st.booleans(), pa.null(): st.none()}[kind]


def sequences(elements, length):
    """Lists of any `length`. They repeat a few elements, because Hypothesis limits its draws."""
    few = st.lists(elements, min_size=1, max_size=7)
    return few.map(lambda few: [few[index % len(few)] for index in range(length)])


def arrays(kind, length):
    return sequences(values(kind), length).map(lambda values: pa.array(values, kind))


def logical_type(kind):
    """Returns an Arrow type without details of memory layout, such as dictionary encoding."""
    if pa.types.is_dictionary(kind):
        return logical_type(kind.value_type)
    if pa.types.is_map(kind):
        return pa.map_(logical_type(kind.key_type), logical_type(kind.item_type))
    if is_list(kind):
        return pa.list_(logical_type(kind.value_type), getattr(kind, "list_size", -1))
    if pa.types.is_struct(kind):
        return pa.struct({field.name: logical_type(field.type) for field in kind})
    return next((family[0] for family in [TEXTS, BINARIES] if kind in family), kind)
