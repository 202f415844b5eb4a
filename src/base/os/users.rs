//! Decides which users and groups of this machine may write what this process loads.

use std::ffi::{CStr, c_char, c_int};
use std::mem::MaybeUninit;

use rustix::process::{getegid, geteuid, getgroups};

/// The space for the strings of one user or group. A group that needs more has many members.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// Returns whether `uid` is this process's user, or root.
pub(crate) fn is_trusted_user(uid: u32) -> bool {
    uid == 0 || uid == geteuid().as_raw()
}

/// Returns whether the group `gid` has no users but this process's user and root.
pub(crate) fn is_trusted_group(gid: u32) -> bool {
    if gid == 0 {
        return true;
    }
    let mut own_groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
    if !own_groups.any(|own| own.as_raw() == gid) {
        return false;
    }
    match group_names(gid) {
        // A user's private group has that user's name, and no other members.
        Ok(Some(names)) => user_name().is_some_and(|user| names.iter().all(|name| *name == user)),
        // A container runtime gives its process groups that the image does not know.
        Ok(None) => true,
        Err(_) => false,
    }
}

fn user_name() -> Option<Vec<u8>> {
    let mut record = MaybeUninit::<libc::passwd>::uninit();
    let mut strings = vec![0; RECORD_BYTES_MAX];
    let mut found = std::ptr::null_mut();
    let uid = geteuid().as_raw();
    // SAFETY: the buffers outlive `found`, which is null or points to an initialized record.
    unsafe {
        libc::getpwuid_r(uid, record.as_mut_ptr(), strings.as_mut_ptr(), strings.len(), &mut found);
        found.as_ref().map(|user| copy_name(user.pw_name))
    }
}

/// Returns the name of the group `gid` and the names of its members, or `None` if this machine does
/// not know the group. The error is an `errno`.
fn group_names(gid: u32) -> Result<Option<Vec<Vec<u8>>>, c_int> {
    let mut record = MaybeUninit::<libc::group>::uninit();
    let mut strings = vec![0; RECORD_BYTES_MAX];
    let mut found = std::ptr::null_mut();
    // SAFETY: the buffers outlive `found`, which is null or points to an initialized record. The
    // record's list of members ends with a null pointer.
    unsafe {
        let length = strings.len();
        match libc::getgrgid_r(gid, record.as_mut_ptr(), strings.as_mut_ptr(), length, &mut found) {
            // An image without `/etc/group` gives the second status.
            0 | libc::ENOENT => {}
            error => return Err(error),
        }
        let Some(group) = found.as_ref() else { return Ok(None) };
        let mut names = vec![copy_name(group.gr_name)];
        let mut member = group.gr_mem;
        while !(*member).is_null() {
            names.push(copy_name(*member));
            member = member.add(1);
        }
        Ok(Some(names))
    }
}

/// # Safety
/// `name` must point to a C string.
unsafe fn copy_name(name: *const c_char) -> Vec<u8> {
    // SAFETY: the caller promises that.
    unsafe { CStr::from_ptr(name) }.to_bytes().into()
}
