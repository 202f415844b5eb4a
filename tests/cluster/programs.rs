//! Properties of the executables themselves.

use dlc_types::failpoints::MARKER;
use test_support::executable;

/// Cargo unifies features, so building the programs with the simulator would enable failpoints.
#[test]
fn programs_contain_no_failpoints() {
    for name in ["dlc", "introducer", "node", "torch-runner"] {
        let program = std::fs::read(executable(name)).unwrap();
        let has_marker = program.windows(MARKER.len()).any(|text| text == MARKER.as_bytes());
        assert!(!has_marker, "`{name}` was built with the cargo feature `failpoints`");
    }
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output = std::process::Command::new(executable(program)).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn programs_name_their_commit() {
    for name in ["dlc", "introducer", "node"] {
        assert_eq!(output(name, &["--version"]), format!("{name} {}\n", env!("DLC_VERSION")));
    }
}

#[test]
fn both_kinds_of_help_and_the_completions_list_the_commands() {
    let help = output("dlc", &["help"]);
    let sections = help.split_once("\n\n").unwrap().1;
    let usage = output("dlc", &["--help"]);
    assert!(usage.contains(sections) && usage.contains("--node"), "{usage}");
    let script = output("dlc", &["completions", "bash"]);
    let complete = "COMP_WORDS=(dlc infer --emb); COMP_CWORD=2; _dlc dlc --emb infer; \
                    echo $COMPREPLY";
    let mut bash = std::process::Command::new("bash");
    let completed = bash.args(["-c", &format!("{script}\n{complete}")]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&completed.stdout), "--embeddings\n");
}
