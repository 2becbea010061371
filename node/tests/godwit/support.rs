//! Starting the program and reading what it says. Nothing outlives its test.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_lab::ReservedPort;
use godwit_proto::codes::ErrorCode;
pub use godwit_testkit::say_skipped;
use godwit_testkit::{until, until_within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Longer than anything here takes, even on a loaded machine.
pub const PATIENCE: Duration = godwit_testkit::TIMEOUT;
/// The program under test.
pub const GODWIT: &str = env!("CARGO_BIN_EXE_godwit");

/// What users are told where VMs run in the emulator; there the other lines are looked at alone.
pub const NOTICE: &str = "godwit: VMs run in the emulator";

/// A port that stays reserved until this process exits.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<ReservedPort>> = Mutex::new(Vec::new());
    let port = ReservedPort::new().unwrap();
    let number = port.address().port();
    RESERVED.lock().unwrap().push(port);
    number
}

/// As [`free_port`], as an address on loopback.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// The words of a command line. As in a shell, a word in single quotes may have spaces or be empty.
pub fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        match index % 2 {
            0 => words.extend(part.split_whitespace()),
            _ => words.push(part),
        }
    }
    words
}

/// The program under test, with the [`words`] of `line` as its arguments.
pub fn cli(line: &str) -> Command {
    let mut command = Command::new(GODWIT);
    command.args(words(line));
    command
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text}");
}

#[track_caller]
pub fn assert_contains_all(text: &str, parts: &[&str]) {
    for part in parts {
        assert_contains(text, part);
    }
}

#[track_caller]
pub fn assert_starts(text: &str, start: &str) {
    assert!(text.starts_with(start), "{text} lacks the start {start:?}");
}

/// A new directory, which is removed when this is dropped.
pub fn temp_dir() -> impl Deref<Target = Path> {
    struct Dir(tempfile::TempDir);
    impl Deref for Dir {
        type Target = Path;

        fn deref(&self) -> &Path {
            self.0.path()
        }
    }
    Dir(tempfile::tempdir().unwrap())
}

/// The exit code and the unfiltered output of a command.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Ran {
    pub fn of(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self {
            code: output.status.code().unwrap(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }

    #[track_caller]
    pub fn assert_success(&self) {
        assert_eq!(self.code, 0, "{self:?}");
    }

    /// Checks the exit code, and that `part` is on stderr.
    #[track_caller]
    pub fn assert_ended(&self, code: i32, part: &str) {
        assert!(self.code == code && self.stderr.contains(part), "{self:?}");
    }
}

/// Runs a command to its end.
pub fn ran(command: &mut Command) -> Ran {
    Ran::of(command.output().unwrap())
}

/// A thread that is told to stop, and joined, when this is dropped.
pub struct Background<T = ()> {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Send + 'static> Background<T> {
    /// `work` must return soon after its argument is set.
    pub fn start(work: impl FnOnce(&AtomicBool) -> T + Send + 'static) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = is_over.clone();
        let thread = Some(thread::spawn(move || work(&flag)));
        Self { is_over, thread }
    }

    pub fn end(mut self) -> T {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Works through `items` on `count` threads, each of which has its own state.
pub fn in_lanes<S: Default, T: Sync>(count: usize, items: &[T], work: impl Fn(&mut S, &T) + Sync) {
    let next = AtomicUsize::new(0);
    let lane = || {
        let mut state = S::default();
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(&mut state, item);
        }
    };
    thread::scope(|scope| (0..count).for_each(|_| drop(scope.spawn(lane))));
}

/// A process that is killed when this is dropped.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// How a program ended.
#[derive(Debug)]
pub struct Ended {
    pub code: Option<i32>,
    pub stdout: Vec<String>,
    pub stderr: String,
}

impl Ended {
    #[track_caller]
    pub fn assert_success(&self) {
        assert_eq!(self.code, Some(0), "{}", self.stderr);
    }

    #[track_caller]
    pub fn assert_failure(&self, code: ErrorCode) {
        let expected = Some(code.exit_code().into());
        assert_eq!(self.code, expected, "{code:?}: {}", self.stderr);
    }

    /// Checks that it has exited by itself, with any error.
    #[track_caller]
    pub fn assert_error(&self) {
        assert!(!matches!(self.code, Some(0) | None), "{}", self.stderr);
    }

    /// The JSON document that a successful command has printed last.
    #[track_caller]
    pub fn document(&self) -> Value {
        self.assert_success();
        serde_json::from_str(self.stdout.last().unwrap()).unwrap()
    }
}

/// A running program, killed when dropped.
pub struct Running {
    child: KillOnDrop,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    seen: Vec<String>,
    stderr: Arc<Mutex<String>>,
    stderr_reader: Option<JoinHandle<()>>,
}

impl Running {
    pub fn start(dir: &Path, line: &str) -> Self {
        Self::spawn(dir, &mut cli(line))
    }

    /// Starts it by way of another program that becomes it.
    pub fn spawn(dir: &Path, command: &mut Command) -> Self {
        let mut child = command
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = channel();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line.trim_end().to_owned()).is_err() {
                    return;
                }
            }
        });
        let said = Arc::new(Mutex::new(String::new()));
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let stderr_reader = {
            let said = said.clone();
            thread::spawn(move || {
                let lines = stderr.lines().map_while(Result::ok);
                for line in lines.filter(|line| !line.starts_with(NOTICE)) {
                    let mut said = said.lock().unwrap();
                    said.push_str(&line);
                    said.push('\n');
                }
            })
        };
        Self {
            stdin: child.stdin.take(),
            child: KillOnDrop(child),
            lines,
            seen: Vec::new(),
            stderr: said,
            stderr_reader: Some(stderr_reader),
        }
    }

    pub fn pid(&self) -> i32 {
        self.child.0.id() as i32
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
    }

    /// Types at it.
    pub fn type_keys(&mut self, keys: &[u8]) {
        self.stdin.as_mut().unwrap().write_all(keys).unwrap();
    }

    /// Ends its input.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// The next line of output that begins with `start`.
    pub fn line(&mut self, start: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = self.lines.recv_timeout(left);
            let line = line.unwrap_or_else(|_| {
                // When it has ended, its last words are on their way.
                thread::sleep(Duration::from_millis(50));
                panic!("no line {start:?} after {:#?}: {}", self.seen, self.said())
            });
            self.seen.push(line.clone());
            if line.starts_with(start) {
                return line;
            }
        }
    }

    /// Resets the built-in guest and waits for its banner, which may follow an interrupted line.
    pub fn reset(&mut self) {
        self.type_keys(b"\x01r");
        let deadline = Instant::now() + PATIENCE;
        while !self.line("").contains("godwit-payload") {
            assert!(Instant::now() < deadline, "the guest did not boot again");
        }
    }

    /// The lines of output that have come since the last were taken.
    pub fn lines_so_far(&mut self) -> Vec<String> {
        let lines: Vec<String> = self.lines.try_iter().collect();
        self.seen.extend(lines.iter().cloned());
        lines
    }

    /// What it has written to stderr.
    pub fn said(&self) -> String {
        self.stderr.lock().unwrap().clone()
    }

    /// Waits for a line with `text` on stderr.
    #[track_caller]
    pub fn until_said(&self, text: &str) -> String {
        until_within(2 * PATIENCE, &format!("stderr has {text:?}"), || {
            let said = self.said();
            let line = said
                .lines()
                .find(|line| line.contains(text))
                .map(str::to_owned);
            line.ok_or(said)
        })
    }

    /// Whether it has ended.
    pub fn is_over(&mut self) -> bool {
        self.child.0.try_wait().unwrap().is_some()
    }

    /// The lines of stdout that were looked at.
    pub fn seen(&self) -> &[String] {
        &self.seen
    }

    /// Stops its guest with Ctrl-A x, after which it must exit successfully.
    #[track_caller]
    pub fn quit(mut self) -> Ended {
        self.type_keys(b"\x01x");
        let ended = self.end();
        ended.assert_success();
        ended
    }

    /// Waits for its end.
    pub fn end(self) -> Ended {
        self.end_within(PATIENCE)
    }

    pub fn end_within(mut self, limit: Duration) -> Ended {
        let status = until_within(limit, "the program exits", || {
            let status = self.child.0.try_wait().unwrap();
            status.ok_or_else(|| format!("{:?}\n{}", self.seen.last(), self.said()))
        });
        self.stderr_reader.take().unwrap().join().unwrap();
        let stderr = self.said();
        self.seen.extend(self.lines.iter());
        Ended {
            code: status.code(),
            stdout: std::mem::take(&mut self.seen),
            stderr,
        }
    }
}

/// Waits for the exit of a process whose streams the test handles itself, and kills one that does not exit.
pub fn until_exit(child: &mut Child) -> ExitStatus {
    let wait = AssertUnwindSafe(|| until("the program exits", || child.try_wait().unwrap()));
    catch_unwind(wait).unwrap_or_else(|panic| {
        let _ = child.kill();
        resume_unwind(panic)
    })
}

/// Runs the program to its end, without input.
pub fn godwit(dir: &Path, line: &str) -> Ended {
    let mut running = Running::start(dir, line);
    running.close_stdin();
    running.end()
}

/// The number after `name=` in a line of the test guest.
pub fn field(line: &str, name: &str) -> u64 {
    let mut words = line.split_ascii_whitespace();
    let value = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value
        .and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("no {name} in {line:?}"))
}

/// Checks that a [`field`] is larger in the later of two lines.
#[track_caller]
pub fn assert_grown(name: &str, earlier: &str, later: &str) {
    let has_grown = field(later, name) > field(earlier, name);
    assert!(has_grown, "{name}: {earlier} then {later}");
}

/// The content of a JSON string.
#[track_caller]
pub fn string(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// The items of a list.
#[track_caller]
pub fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}

pub fn open_for_writing(file: &Path) -> File {
    File::options().write(true).open(file).unwrap()
}

/// The names in a directory, in order.
pub fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}
