//! Stops a decoder whose cost is out of proportion to its file and its pixels.
//!
//! The declared size of an image does not bound that cost. TIFF strips can overlap, a compressed
//! stream can consist of empty blocks, and a WebP of one pixel can have 300,000 Huffman tables. But
//! a decoder must keep reading to do such work, so its reader checks what the thread has used.

use std::cell::Cell;
use std::io::{self, BufRead, Cursor, Read, Seek, SeekFrom};
use std::time::Duration;

use dlc_os::thread_usage::Usage;

use crate::error::{ImageError, reject};
use crate::limits::{DecodePermit, check_size, time_for};

/// The CPU time that decoding any file may use, in addition to the allowance for its size.
const BASE_TIME: Duration = Duration::from_secs(1);
/// The memory that decoding any file may use, in addition to the allowance for its size.
const BASE_BYTES: u64 = 48 << 20;
/// Number of bytes read between two measurements of the decoder's CPU time and memory. A decoder
/// that reads fewer bytes is never measured, which saves the system call.
const INTERVAL_BYTES: usize = 32 << 10;
/// Maximum CPU time charged between two measurements, because some hypervisors count a pause of the
/// machine as CPU time.
const INTERVAL_TIME_MAX: Duration = Duration::from_millis(400);

/// The remaining allowance of CPU time and memory for decoding one file on the current thread.
pub(crate) struct Meter {
    pixels_max: u64,
    time_left: Cell<Duration>,
    bytes_left: Cell<u64>,
    /// The number of bytes read since the thread's CPU time and memory use were last measured.
    unmeasured: Cell<usize>,
    last_usage: Cell<Option<Usage>>,
}

impl Meter {
    pub(crate) fn new(file: &[u8], pixels_max: u64) -> Meter {
        Meter {
            pixels_max,
            time_left: Cell::new(BASE_TIME + time_for(file.len() as u64)),
            bytes_left: Cell::new(BASE_BYTES + file.len() as u64),
            unmeasured: Cell::new(0),
            last_usage: Cell::new(None),
        }
    }

    /// Checks an image with [`check_size`], and raises the CPU time and memory limits for the
    /// `bytes` that decoding it needs.
    pub(crate) fn admit(&self, size: (u32, u32), bytes: u64) -> Result<DecodePermit, ImageError> {
        let permit = check_size(size, bytes, self.pixels_max)?;
        self.time_left.update(|left| left + time_for(bytes));
        // Allow four times the size, because the measurement counts a memory page again if the
        // kernel moves it, or if it is read before it is written.
        self.bytes_left.update(|left| left.saturating_add(4 * bytes));
        Ok(permit)
    }

    /// Lifts the memory limit, for a decoder that keeps freeing and allocating buffers. The meter
    /// might count each of those buffers, because it never subtracts freed memory.
    pub(crate) fn ignore_memory(&self) {
        self.bytes_left.set(u64::MAX);
    }

    /// Returns a reader that [counts](Meter::count) what is read from `bytes`.
    pub(crate) fn reader<'a>(&'a self, bytes: &'a [u8]) -> MeteredReader<'a> {
        MeteredReader { cursor: Cursor::new(bytes), meter: self }
    }

    /// Records that `bytes` were read. If the decoder has used up its CPU time or memory, this
    /// [unwinds](reject) instead of returning an error, because a decoder might ignore an I/O
    /// error.
    #[inline]
    pub(crate) fn count(&self, bytes: usize) {
        self.unmeasured.update(|unmeasured| unmeasured + bytes);
        if self.unmeasured.get() >= INTERVAL_BYTES {
            self.measure();
        }
    }

    #[cold]
    fn measure(&self) {
        self.unmeasured.set(0);
        let usage = Usage::of_current_thread();
        let last = self.last_usage.replace(Some(usage)).unwrap_or(usage);
        let time = usage.cpu_time.saturating_sub(last.cpu_time).min(INTERVAL_TIME_MAX);
        let bytes = usage.touched_bytes.saturating_sub(last.touched_bytes);
        self.time_left.update(|left| left.saturating_sub(time));
        self.bytes_left.update(|left| left.saturating_sub(bytes));
        if self.time_left.get().is_zero() {
            reject(ImageError::TimeLimit);
        }
        if self.bytes_left.get() == 0 {
            reject(ImageError::MemoryLimit);
        }
    }
}

/// A reader of an in-memory file that reports each read to a [`Meter`].
pub(crate) struct MeteredReader<'a> {
    cursor: Cursor<&'a [u8]>,
    meter: &'a Meter,
}

impl Read for MeteredReader<'_> {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.cursor.read(buffer).inspect(|length| self.meter.count(*length))
    }

    #[inline]
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.cursor.read_exact(buffer).inspect(|()| self.meter.count(buffer.len()))
    }
}

impl BufRead for MeteredReader<'_> {
    #[inline]
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.cursor.fill_buf().map(|rest| &rest[..rest.len().min(INTERVAL_BYTES)])
    }

    #[inline]
    fn consume(&mut self, length: usize) {
        self.cursor.consume(length);
        self.meter.count(length);
    }
}

impl Seek for MeteredReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.cursor.seek(position)
    }
}
