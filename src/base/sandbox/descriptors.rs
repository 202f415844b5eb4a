//! Passes an open file over a Unix socket, as `SCM_RIGHTS` in unix(7) describes.
//!
//! The receiver needs no path, so its Landlock rules stay the same, and the file cannot be swapped
//! after the sender has verified it.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// Sends `file` with one byte, because a descriptor cannot travel alone.
pub(super) fn send(socket: &UnixStream, file: BorrowedFd) -> io::Result<()> {
    let files = [file];
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let is_added = control.push(SendAncillaryMessage::ScmRights(&files));
    assert!(is_added, "the buffer has room for one descriptor");
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the file that [`send`] has sent.
pub(super) fn receive(socket: &UnixStream) -> io::Result<File> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    retry_on_intr(|| {
        recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if let Some(RecvAncillaryMessage::ScmRights(mut files)) = control.drain().next()
        && let Some(file) = files.next()
    {
        return Ok(file.into());
    }
    Err(io::Error::other("it has not received its file"))
}
