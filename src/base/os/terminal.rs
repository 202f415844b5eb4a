//! Terminal output and logging: sanitizing, word wrapping, log deduplication, and buffering of log
//! lines while the user is typing.
//!
//! Much of the text comes from other machines, so control characters are replaced to prevent escape
//! sequence injection.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use indicatif::HumanCount;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::stdio::{stdin, stdout};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Maximum bytes of buffered log lines. The console's line editor does not redraw while it lists
/// completions, so beyond this limit the buffer goes to stderr even though that garbles the input
/// line.
const BUFFERED_LOG_MAX: usize = 1 << 20;

/// The log target of the warnings that a user must see even if nobody reads the node's log. A
/// [subprocess](crate::parent) reports them as a [`notice`].
pub const FOR_USER: &str = "user";

/// A log message is suppressed if it repeats within this interval.
const DEDUP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct messages remembered for deduplication.
const RECENT_MAX: usize = 1000;

/// The state of the console's line editor, or `None` while the editor is inactive.
static EDITOR: Mutex<Option<EditorState>> = Mutex::new(None);

struct EditorState {
    /// The terminal's settings before the line editor changed them.
    settings: Option<Termios>,
    /// Asks the editor to redraw. `None` if the log does not go to this terminal.
    redraw: Option<Sender<()>>,
    /// Buffered log lines, which the editor prints above the input line.
    log: String,
}

/// Replaces every control character except newline and tab with U+FFFD.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    let controls = |c: char| c.is_control() && c != '\n' && c != '\t';
    if text.contains(controls) { text.replace(controls, "\u{fffd}").into() } else { text.into() }
}

/// Wraps `text` at spaces into lines of at most `width` bytes. Longer words are not split.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let last = lines.last_mut().expect("`lines` is never empty");
        if last.is_empty() {
            *last = word.into();
        } else if last.len() + 1 + word.len() <= width {
            *last += &format!(" {word}");
        } else {
            lines.push(word.into());
        }
    }
    lines
}

/// Returns the columns and rows of the terminal, or `None` if stdout is not a terminal.
fn size() -> Option<(usize, usize)> {
    let size = tcgetwinsize(stdout()).ok()?;
    (size.ws_col > 0).then_some((size.ws_col.into(), size.ws_row.into()))
}

/// Returns the terminal's width in columns, or `None` if stdout is not a terminal.
pub fn width() -> Option<usize> {
    size().map(|(columns, _)| columns)
}

/// Returns whether stdin is a live terminal. It is not once the window has been closed.
pub fn is_open() -> bool {
    tcgetattr(stdin()).is_ok()
}

/// The terminal's alternate screen, for output that refreshes in place. Dropping it restores the
/// previous contents.
pub struct AlternateScreen(());

impl AlternateScreen {
    /// Switches to the alternate screen and hides the cursor.
    pub fn open() -> AlternateScreen {
        let _ = std::io::stdout().write_all(b"\x1b[?1049h\x1b[?25l");
        AlternateScreen(())
    }

    /// Replaces the screen's contents with as many lines of `text` as fit.
    ///
    /// # Errors
    ///
    /// Fails if stdout cannot be written.
    pub fn show(&self, text: &str) -> std::io::Result<()> {
        let (_, rows) = size().unwrap_or((0, 24));
        let text = for_display(text);
        let lines = text.lines().take(rows.saturating_sub(1));
        let lines: String = lines.map(|line| format!("{line}\x1b[K\n")).collect();
        let mut stdout = std::io::stdout().lock();
        write!(stdout, "\x1b[H{lines}\x1b[J")?;
        stdout.flush()
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        let _ = std::io::stdout().write_all(b"\x1b[?25h\x1b[?1049l");
        let _ = std::io::stdout().flush();
    }
}

/// Word-wraps long lines, preserving their indentation. Table rows are left intact.
fn wrap_lines(text: &str, width: usize) -> String {
    let wrap_line = |line: &str| {
        let rest = line.trim_start();
        let indent = &line[..line.len() - rest.len()];
        if line.chars().count() <= width || rest.starts_with(['+', '|']) {
            return line.into();
        }
        let lines = wrap(rest, width.saturating_sub(indent.len()));
        format!("{indent}{}", lines.join(&format!("\n{indent}")))
    };
    let lines: Vec<String> = text.split('\n').map(wrap_line).collect();
    lines.join("\n")
}

/// Sanitizes untrusted text and wraps it to the terminal's width.
fn for_display(text: &str) -> String {
    let text = sanitize(text);
    width().map_or_else(|| text.to_string(), |width| wrap_lines(&text, width))
}

/// Prints command output to stdout, sanitized and wrapped.
///
/// # Errors
///
/// Fails if stdout cannot be written.
pub fn print(text: &str) -> std::io::Result<()> {
    write_stdout(format!("{}\n", for_display(text)).as_bytes())
}

/// Writes to stdout without buffering. Waits for a slow reader even if the parent process has made
/// the pipe non-blocking, as event loops do.
///
/// # Errors
///
/// Fails if stdout cannot be written.
pub fn write_stdout(mut bytes: &[u8]) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.flush()?;
    while !bytes.is_empty() {
        match retry_on_intr(|| rustix::io::write(&stdout, bytes)) {
            Err(Errno::AGAIN) => {
                retry_on_intr(|| poll(&mut [PollFd::new(&stdout, PollFlags::OUT)], None))?;
            }
            written => bytes = &bytes[written?..],
        }
    }
    Ok(())
}

/// Formats a number with a noun that has a regular plural.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(count), if count == 1 { "" } else { "s" })
}

/// Prints a message for the user to stderr. Write errors are ignored, since stderr may be closed.
pub fn notice(text: &str) {
    if crate::parent::is_program() {
        // Encode the text as JSON, so that a file name with a line break cannot forge a message.
        return crate::parent::report(&serde_json::json!({ "notice": sanitize(text) }));
    }
    // One write, so that no log line lands in the middle of it.
    let _ = std::io::stderr().write_all(format!("{}\n", for_display(text)).as_bytes());
}

thread_local! {
    /// Whether this thread's command has `--verbose`. The flag is thread-local, because a node runs
    /// console and HTTP commands concurrently.
    static IS_VERBOSE: Cell<bool> = const { Cell::new(false) };
}

/// Decides whether [`detail`] prints anything for the command that this thread runs.
pub fn set_verbose(is_verbose: bool) {
    IS_VERBOSE.set(is_verbose);
}

/// Returns whether the command that this thread runs has `--verbose`.
pub fn is_verbose() -> bool {
    IS_VERBOSE.get()
}

/// Prints a [`notice`] that only `--verbose` shows.
pub fn detail(text: &str) {
    if is_verbose() {
        notice(text);
    }
}

/// Saves the terminal settings before the line editor starts. If `redraw` is given, log lines are
/// then buffered for [`take_log`], and each one notifies `redraw` without blocking.
pub fn begin_line(redraw: Option<Sender<()>>) {
    let settings = tcgetattr(stdin()).ok();
    *EDITOR.lock() = Some(EditorState { settings, redraw, log: String::new() });
}

/// Drains the buffered log lines.
pub fn take_log() -> String {
    let mut editor = EDITOR.lock();
    let log = editor.as_mut().map(|editor| &mut editor.log);
    log.map(std::mem::take).unwrap_or_default()
}

/// Restores the terminal settings and flushes the buffered log lines.
///
/// Call it after the line editor returns, and before the process exits, which can happen mid-line.
pub fn end_line() {
    let mut editor = EDITOR.lock();
    let Some(ended) = editor.take() else {
        return;
    };
    if let Some(settings) = ended.settings {
        // Fails if the terminal has been closed.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &settings);
    }
    if ended.redraw.is_some() {
        // Overwrite the unfinished input line.
        let _ = write!(std::io::stderr(), "\r\u{1b}[K{}", ended.log);
    }
}

/// Prints a log line, or buffers it while the line editor is active.
fn write_log(line: &str) -> std::io::Result<()> {
    let mut editor = EDITOR.lock();
    let Some(EditorState { redraw: Some(redraw), log, .. }) = &mut *editor else {
        return std::io::stderr().write_all(line.as_bytes());
    };
    log.push_str(line);
    // If the channel is full, a redraw is already pending.
    let _ = redraw.try_send(());
    if log.len() > BUFFERED_LOG_MAX {
        std::io::stderr().write_all(std::mem::take(log).as_bytes())
    } else {
        Ok(())
    }
}

/// Deduplicates log messages by remembering when each was last logged.
#[derive(Default)]
struct LogDeduplicator(BTreeMap<String, Instant>);

impl LogDeduplicator {
    /// Returns whether to log the message. Warnings and errors count as duplicates if they differ
    /// only in numbers, addresses, paths and file names.
    fn is_new(&mut self, now: Instant, level: log::Level, text: &str) -> bool {
        let is_name = |word: &&str| word.starts_with(char::is_alphabetic);
        let words = text.split(' ').filter(is_name).filter_map(|word| word.split('/').next());
        let key = match level {
            log::Level::Debug | log::Level::Trace => return true,
            log::Level::Info => text.into(),
            _ => words.collect(),
        };
        if self.0.get(&key).is_some_and(|last| now < *last + DEDUP_INTERVAL) {
            return false;
        } else if self.0.len() == RECENT_MAX {
            self.0.clear();
        }
        self.0.insert(key, now);
        true
    }
}

/// Initializes logging to stderr at `level`, unless `RUST_LOG` overrides it.
///
/// # Panics
///
/// Panics if a logger is already installed.
pub fn init_logging(level: &str) {
    let settings = env_logger::Env::default().default_filter_or(level);
    let mut builder = env_logger::Builder::from_env(settings);
    // A `RUST_LOG` that names some crates would otherwise hide this target.
    builder.filter_module(FOR_USER, log::LevelFilter::Warn);
    let has_journal = is_journal();
    let is_terminal = std::io::stderr().is_terminal();
    let recent = Mutex::new(LogDeduplicator::default());
    builder.format(move |out, record| {
        // Drop the HTTP client's messages, which contain signed URLs. A log filter is not enough,
        // because `RUST_LOG` can override it.
        if record.target().starts_with("ureq") {
            return Ok(());
        }
        // Indent continuation lines, so that text from another machine cannot forge a log entry.
        let text = sanitize(&record.args().to_string()).replace('\n', "\n    ");
        if !recent.lock().is_new(Instant::now(), record.level(), &text) {
            return Ok(());
        }
        if record.target() == FOR_USER && crate::parent::is_program() {
            notice(&text);
            return Ok(());
        }
        let level = record.level();
        let style = out.default_level_style(record.level());
        // On a terminal, the local time of day is enough.
        let time = if is_terminal {
            jiff::Zoned::now().strftime("%T").to_string()
        } else {
            out.timestamp().to_string()
        };
        let origin = match level {
            log::Level::Debug | log::Level::Trace => format!(" {}", record.target()),
            _ => String::new(),
        };
        let line = if has_journal {
            format!("<{}>{}\n", syslog_priority(level), text.replace('\n', " "))
        } else {
            format!("[{time} {style}{level}{style:#}{origin}] {text}\n")
        };
        // Bypass `out`, because the line may have to be buffered.
        write_log(&line)
    });
    builder.init();
}

/// Returns the syslog priority that journald reads from a line's prefix. journald adds the
/// timestamp itself.
fn syslog_priority(level: log::Level) -> u8 {
    match level {
        log::Level::Error => 3,
        log::Level::Warn => 4,
        log::Level::Info => 6,
        log::Level::Debug | log::Level::Trace => 7,
    }
}

/// Returns whether stderr is connected to journald. `JOURNAL_STREAM` is inherited, even by programs
/// in a terminal, so it must be compared with the actual stream.
fn is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let stderr = std::fs::metadata("/proc/self/fd/2");
    stderr.is_ok_and(|stderr| stream == format!("{}:{}", stderr.dev(), stderr.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_wrap_at_word_boundaries() {
        let text = "short\n  a few words more\n| a long row of a table |";
        let expected = "short\n  a few\n  words\n  more\n| a long row of a table |";
        assert_eq!(wrap_lines(text, 8), expected);
    }

    #[test]
    fn duplicate_log_messages_are_suppressed_for_a_minute() {
        let mut recent = LogDeduplicator::default();
        let start = Instant::now();
        let mut is_new =
            |seconds, level, text| recent.is_new(start + Duration::from_secs(seconds), level, text);
        assert!(is_new(0, log::Level::Error, "n1 at 10.0.0.1:512 cannot create blobs/0a/3-10"));
        assert!(!is_new(59, log::Level::Error, "n1 at 10.0.0.1:9 cannot create blobs/ff/3-255"));
        assert!(is_new(59, log::Level::Error, "n2 at 10.0.0.1:9 cannot create blobs/0b/3-11"));
        assert!(is_new(60, log::Level::Error, "n1 at 10.0.0.1:9 cannot create blobs/0b/3-11"));
        assert!(
            is_new(60, log::Level::Warn, "the disk of pc-1 is full")
                && is_new(60, log::Level::Warn, "the disk of pc-2 is full")
        );
        assert!(is_new(60, log::Level::Info, "term 1") && is_new(60, log::Level::Info, "term 2"));
        assert!(!is_new(61, log::Level::Info, "term 2"));
    }

    #[test]
    fn sanitize_replaces_only_control_characters() {
        assert_eq!(sanitize("a\tb\nDüne 🌻"), "a\tb\nDüne 🌻");
        assert_eq!(sanitize("\u{1b}[2J\r\u{9b}\u{7}"), "\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd}");
    }
}
