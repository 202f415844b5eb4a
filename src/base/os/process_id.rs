//! Names a process so that another process can later find out whether it has ended.

use std::fs;

/// Returns a name that no other process of any machine has, or `None` without `/proc`.
pub fn own() -> Option<String> {
    let number = fs::read_link("/proc/self").ok()?;
    let number = number.to_str()?;
    Some(format!("{} {number} {}", scope()?, start_time(number).ok()??))
}

/// Returns whether the process with the name `id` has certainly ended. That is never known of a
/// process on another machine, or in another container.
pub fn has_ended(id: &str) -> bool {
    let own_part = || id.strip_prefix(&scope()?)?.strip_prefix(' ')?.split_once(' ');
    let Some((number, started)) = own_part() else { return false };
    start_time(number).is_ok_and(|time| time.is_none_or(|time| time != started))
}

/// Names this boot, the namespace in which the numbers of processes are unique, and the user.
/// `/proc` may hide the processes of other users.
fn scope() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    let user = rustix::process::getuid().as_raw();
    Some(format!("{} {} {user}", boot.trim(), namespace.display()))
}

/// Returns `None` if no process with this `number` runs.
fn start_time(number: &str) -> std::io::Result<Option<String>> {
    let status = match fs::read_to_string(format!("/proc/{number}/stat")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        status => status?,
    };
    // The fields after the command's name begin with the third, its state. The 22nd is the start.
    let mut fields = status.rsplit(')').next().unwrap_or_default().split_whitespace();
    let is_running = fields.next() != Some("Z");
    Ok(fields.nth(18).filter(|_| is_running).map(String::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_of_this_machine_is_known_to_have_ended() {
        let id = own().unwrap();
        assert!(!has_ended(&id));
        let with_another_start = format!("{id}0");
        assert!(has_ended(&with_another_start));
        assert!(has_ended(&format!("{} 99999999 1", scope().unwrap())));
        assert!(!has_ended(&format!("another-boot{with_another_start}")));
    }
}
