//! Runs a program on a pseudoterminal, and emulates the screen that a user would see.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::FromRawFd;
use std::process::{Child, Command};
use std::ptr::{null, null_mut};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::{TIMEOUT, in_new_session, wait_until};

/// Height of the emulated screen, large enough that nothing scrolls off.
const ROWS: NonZero<u16> = NonZero::new(5_000).expect("above 0");
const PROMPT: &str = "dlc> ";

/// A program running on a pseudoterminal. Dropping it kills the program.
pub struct Terminal {
    master: File,
    /// The program's end of the pseudoterminal.
    slave: File,
    parser: Arc<Mutex<vt100::Parser>>,
    child: Child,
}

impl Terminal {
    /// Starts `command` on a terminal that is `columns` wide.
    pub fn start(mut command: Command, columns: u16) -> Terminal {
        let size = libc::winsize { ws_row: 50, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let mut master = 0;
        let mut slave = 0;
        // SAFETY: the pointers are valid or null, and nothing else owns the new descriptors.
        let (master, slave) = unsafe {
            let opened = libc::openpty(&mut master, &mut slave, null_mut(), null(), &size);
            assert_eq!(opened, 0);
            (File::from_raw_fd(master), File::from_raw_fd(slave))
        };
        let clone_slave = || slave.try_clone().expect("a descriptor");
        command.stdin(clone_slave()).stdout(clone_slave()).stderr(clone_slave());
        let child = in_new_session(&mut command).env("TERM", "xterm").spawn().expect("started");
        let columns = NonZero::new(columns).expect("above 0");
        let parser = Arc::new(Mutex::new(vt100::Parser::new(ROWS, columns, 0)));
        let shared_parser = parser.clone();
        let mut output = master.try_clone().expect("a descriptor");
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count) = output.read(&mut bytes) {
                shared_parser.lock().expect("no panic").process(&bytes[..count]);
            }
        });
        Terminal { master, slave, parser, child }
    }

    /// Sends keystrokes to the program.
    pub fn type_keys(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("typed");
    }

    fn parser(&self) -> MutexGuard<'_, vt100::Parser> {
        self.parser.lock().expect("no panic")
    }

    /// Returns the index and text of the row with the cursor.
    pub fn line(&self) -> (usize, String) {
        let parser = self.parser();
        let screen = parser.screen();
        let row = screen.cursor_position().0.into();
        let text = screen.rows(0, screen.size().1.get()).nth(row).expect("on the screen");
        (row, text.trim_end().into())
    }

    /// Returns all rows, with trailing whitespace trimmed.
    pub fn rows(&self) -> Vec<String> {
        let parser = self.parser();
        let (_, columns) = parser.screen().size();
        let rows = parser.screen().rows(0, columns.get());
        rows.map(|row| row.trim_end().into()).collect()
    }

    /// Returns the rows whose text wrapped onto the next row.
    pub fn wrapped(&self) -> Vec<String> {
        let rows = self.rows();
        let parser = self.parser();
        let wrapped = (0..ROWS.get()).filter(|row| parser.screen().row_wrapped(*row));
        wrapped.map(|row| rows[usize::from(row)].clone()).collect()
    }

    /// Waits for the console prompt.
    pub fn wait_for_prompt(&self) {
        wait_until("the prompt", TIMEOUT, || self.line().1 == PROMPT.trim_end());
    }

    /// Types a command at the prompt, and returns its output up to the next prompt.
    pub fn run(&mut self, command: &str) -> String {
        self.wait_for_prompt();
        self.run_rest(command)
    }

    /// Like [`Terminal::run`], for the remainder of a partly typed command.
    pub fn run_rest(&mut self, command: &str) -> String {
        let (before, _) = self.line();
        self.type_keys(&format!("{command}\r"));
        wait_until(command, TIMEOUT, || {
            let (row, line) = self.line();
            row > before && line == PROMPT.trim_end()
        });
        let rows = self.rows();
        rows[before + 1..self.line().0].join("\n")
    }

    /// Returns the terminal settings, as printed by `stty -a`.
    pub fn settings(&self) -> String {
        let slave = self.slave.try_clone().expect("a descriptor");
        let output = Command::new("stty").arg("-a").stdin(slave).output();
        String::from_utf8(output.expect("stty runs").stdout).expect("text")
    }

    /// Waits for the program to exit and returns its exit code, or `None` if a signal ended it.
    pub fn wait(&mut self) -> Option<i32> {
        wait_until("the program exits", TIMEOUT, || {
            self.child.try_wait().expect("a child").is_some()
        });
        self.child.wait().expect("a child").code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("On the terminal:\n{}", self.rows().join("\n").trim_end());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
