//! Properties of the executables themselves.

use dlc_protocol::failpoints::MARKER;
use test_support::executable;

/// Cargo unifies features, so building the programs together with the simulator would enable them.
#[test]
fn programs_contain_no_failpoints() {
    for name in ["dlc", "introducer", "node"] {
        let program = std::fs::read(executable(name)).unwrap();
        let has_marker = program.windows(MARKER.len()).any(|text| text == MARKER.as_bytes());
        assert!(!has_marker, "`{name}` was built with the cargo feature `failpoints`");
    }
}
