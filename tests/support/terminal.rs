//! A program on a terminal, and what a person would see there.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::FromRawFd;
use std::process::{Child, Command};
use std::ptr::{null, null_mut};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::{TIMEOUT, own_session, wait_until};

/// So many that nothing scrolls away.
const ROWS: NonZero<u16> = NonZero::new(5_000).expect("above 0");
const PROMPT: &str = "dlc> ";

pub struct Terminal {
    person: File,
    /// The side of the program.
    program: File,
    parser: Arc<Mutex<vt100::Parser>>,
    child: Child,
}

impl Terminal {
    /// Starts `command` on a terminal with this many columns.
    pub fn start(mut command: Command, columns: u16) -> Terminal {
        let size = libc::winsize { ws_row: 50, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let (mut person, mut program) = (0, 0);
        // SAFETY: the pointers are valid or null, and nothing else owns the new descriptors.
        let (person, program) = unsafe {
            let opened = libc::openpty(&mut person, &mut program, null_mut(), null(), &size);
            assert_eq!(opened, 0);
            (File::from_raw_fd(person), File::from_raw_fd(program))
        };
        let side = || program.try_clone().expect("a descriptor");
        command.stdin(side()).stdout(side()).stderr(side());
        let child = own_session(&mut command).env("TERM", "xterm").spawn().expect("started");
        let columns = NonZero::new(columns).expect("above 0");
        let parser = Arc::new(Mutex::new(vt100::Parser::new(ROWS, columns, 0)));
        let (shown, mut output) = (parser.clone(), person.try_clone().expect("a descriptor"));
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count) = output.read(&mut bytes) {
                shown.lock().expect("no panic").process(&bytes[..count]);
            }
        });
        Terminal { person, program, parser, child }
    }

    pub fn type_keys(&mut self, keys: &str) {
        self.person.write_all(keys.as_bytes()).expect("typed");
    }

    fn parser(&self) -> MutexGuard<'_, vt100::Parser> {
        self.parser.lock().expect("no panic")
    }

    /// The row of the cursor, and its text.
    pub fn line(&self) -> (usize, String) {
        let parser = self.parser();
        let screen = parser.screen();
        let row = screen.cursor_position().0.into();
        let text = screen.rows(0, screen.size().1.get()).nth(row).expect("on the screen");
        (row, text.trim_end().into())
    }

    /// All rows, without blanks at their ends.
    pub fn rows(&self) -> Vec<String> {
        let parser = self.parser();
        let (_, columns) = parser.screen().size();
        let rows = parser.screen().rows(0, columns.get());
        rows.map(|row| row.trim_end().into()).collect()
    }

    /// The rows whose text did not fit.
    pub fn wrapped(&self) -> Vec<String> {
        let rows = self.rows();
        let parser = self.parser();
        let wrapped = (0..ROWS.get()).filter(|row| parser.screen().row_wrapped(*row));
        wrapped.map(|row| rows[usize::from(row)].clone()).collect()
    }

    /// Waits for the prompt of the console.
    pub fn wait_for_prompt(&self) {
        wait_until("the prompt", TIMEOUT, || self.line().1 == PROMPT.trim_end());
    }

    /// Types a command at the prompt. Returns the rows that follow, up to the next prompt.
    pub fn run(&mut self, command: &str) -> String {
        self.wait_for_prompt();
        self.run_rest(command)
    }

    /// The same for a command whose beginning is typed already.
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

    /// What `stty` says of the terminal.
    pub fn settings(&self) -> String {
        let program = self.program.try_clone().expect("a descriptor");
        let output = Command::new("stty").arg("-a").stdin(program).output();
        String::from_utf8(output.expect("stty runs").stdout).expect("text")
    }

    /// Waits until the program has ended by itself.
    pub fn wait(&mut self) -> Option<i32> {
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
