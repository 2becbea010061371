//! A program under measurement: when it said what, since its start.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::BenchError;

/// The most memory that a program's output may take in all, and what each read takes beside its bytes.
const MAX_OUTPUT_BYTES: usize = 512 << 20;
const READ_OVERHEAD: usize = 64;
/// How long a program that does not become quiet is listened to, beyond the time that it was to be quiet.
const CHATTER: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 64 << 10;
/// A program that writes a longer line has run wild.
const MAX_LINE_BYTES: usize = 64 << 10;
const ERROR_BYTES: u64 = 1000;

/// A running program whose standard output is read. Dropping it kills it.
#[derive(Debug)]
pub struct Program {
    name: String,
    child: Child,
    errors: File,
    started: Instant,
    reads: Receiver<(Instant, Vec<u8>)>,
    pending: Vec<u8>,
    first_byte: Option<Instant>,
    last_read: Instant,
}

impl Program {
    /// Starts `command` with nothing on its input. `name` is for errors.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(name: &str, command: &mut Command) -> Result<Self, BenchError> {
        Self::start_with_input(name, command, Stdio::null())
    }

    /// As [`Self::start`], with this standard input.
    pub(super) fn start_with_input(
        name: &str,
        command: &mut Command,
        input: Stdio,
    ) -> Result<Self, BenchError> {
        let failed = |source| BenchError::System {
            doing: format!("start {name}"),
            source,
        };
        let errors = tempfile::tempfile().map_err(failed)?;
        let started = Instant::now();
        let mut child = command
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(errors.try_clone().map_err(failed)?)
            .spawn()
            .map_err(failed)?;
        let stdout = child.stdout.take().expect("asked for as a pipe");
        Ok(Self {
            name: name.to_owned(),
            child,
            errors,
            started,
            reads: read_in_background(stdout),
            pending: Vec::new(),
            first_byte: None,
            last_read: started,
        })
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Processor time that all its threads have taken, also when it has ended, in seconds.
    ///
    /// # Errors
    /// When the kernel does not tell it.
    pub fn processor_seconds(&self) -> Result<f64, BenchError> {
        let doing = format!("read the CPU time of {}", self.name);
        let time = godwit_lab::cpu_time(rustix::process::Pid::from_child(&self.child));
        time.map(|time| time.as_secs_f64())
            .map_err(|source| BenchError::System { doing, source })
    }

    /// From before its start to its first byte of output.
    ///
    /// # Errors
    /// When none comes within `limit`.
    pub fn first_byte(&mut self, limit: Duration) -> Result<Duration, BenchError> {
        let deadline = Instant::now() + limit;
        while self.first_byte.is_none() {
            self.receive("any output", deadline)?;
        }
        let at = self.first_byte.expect("waited for");
        Ok(at.saturating_duration_since(self.started))
    }

    /// The next line that begins with `begin`, and when its last byte came, since before the start.
    ///
    /// # Errors
    /// When none comes within `limit`, or the program ends.
    pub fn line(&mut self, begin: &str, limit: Duration) -> Result<(Duration, String), BenchError> {
        let (at, line) = self.heard(begin, limit)?;
        Ok((at.saturating_duration_since(self.started), line))
    }

    /// The next line that begins with `begin`, and when its last byte came.
    ///
    /// # Errors
    /// When none comes within `limit`, or the program ends.
    pub fn heard(&mut self, begin: &str, limit: Duration) -> Result<(Instant, String), BenchError> {
        let deadline = Instant::now() + limit;
        loop {
            while let Some(line) = self.take_line() {
                if line.starts_with(begin) {
                    return Ok((self.last_read, line));
                }
            }
            if self.pending.len() > MAX_LINE_BYTES {
                return Err(self.not_seen(begin));
            }
            self.receive(begin, deadline)?;
        }
    }

    /// The lines that were not asked for yet, and when they came, until it says nothing for `quiet`
    /// or has ended.
    pub fn lines_until_quiet(&mut self, quiet: Duration) -> Vec<(Instant, String)> {
        let (mut lines, until) = (Vec::new(), Instant::now() + quiet + CHATTER);
        loop {
            while let Some(line) = self.take_line() {
                lines.push((self.last_read, line));
            }
            if self.last_read > until {
                return lines;
            }
            let Ok((at, bytes)) = self.reads.recv_timeout(quiet) else {
                return lines;
            };
            self.last_read = at;
            self.pending.extend(bytes);
        }
    }

    /// The begin of a line whose end has not come.
    #[must_use]
    pub fn unfinished(&self) -> &[u8] {
        &self.pending
    }

    /// Puts `bytes` before what comes next: a guest that moved may have begun a line elsewhere.
    pub fn precede(&mut self, bytes: &[u8]) {
        self.pending.splice(0..0, bytes.iter().copied());
    }

    fn take_line(&mut self) -> Option<String> {
        let end = self.pending.iter().position(|&byte| byte == b'\n')?;
        let line: Vec<u8> = self.pending.drain(..=end).collect();
        Some(String::from_utf8_lossy(&line).trim_end().to_owned())
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// When it still runs after `limit`, or fails.
    pub fn finish(&mut self, limit: Duration) -> Result<(), BenchError> {
        let deadline = Instant::now() + limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.reads.recv_timeout(left) {
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => return Err(self.not_seen("process exit")),
            }
        }
        // Its output is closed: it is about to be gone.
        match self.child.wait() {
            Ok(status) if status.success() => Ok(()),
            _ => Err(self.not_seen("a successful exit")),
        }
    }

    fn receive(&mut self, expected: &str, deadline: Instant) -> Result<(), BenchError> {
        let left = deadline.saturating_duration_since(Instant::now());
        match self.reads.recv_timeout(left) {
            Ok((at, bytes)) => {
                self.first_byte.get_or_insert(at);
                self.last_read = at;
                self.pending.extend(bytes);
                Ok(())
            }
            Err(_) => Err(self.not_seen(expected)),
        }
    }

    /// The error for something that did not happen, with the end of the standard error.
    pub(super) fn not_seen(&mut self, expected: &str) -> BenchError {
        let errors = tail(&mut self.errors).unwrap_or_default();
        BenchError::not_seen(&self.name, expected, &errors)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended by itself; it is ours until waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn tail(file: &mut File) -> io::Result<String> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(ERROR_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(ERROR_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// The thread ends with the program's output. It never waits for the receiver, or the times would be wrong: a guest's serial
/// port gives a byte at a time, and nobody listens while the guest moves.
fn read_in_background(mut from: impl Read + Send + 'static) -> Receiver<(Instant, Vec<u8>)> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        let (mut buffer, mut taken) = (vec![0; READ_BYTES], 0);
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            taken += count + READ_OVERHEAD;
            let read = (Instant::now(), buffer[..count].to_vec());
            if taken > MAX_OUTPUT_BYTES || sender.send(read).is_err() {
                break;
            }
        }
    });
    receiver
}

/// The number that follows `key=` in a report line of the built-in guest.
///
/// # Errors
/// When there is none.
pub fn number(line: &str, key: &str) -> Result<f64, BenchError> {
    line.split(' ')
        .filter_map(|word| word.split_once('='))
        .find(|(name, _)| *name == key)
        .and_then(|(_, value)| value.parse().ok())
        .ok_or_else(|| BenchError::missing(line, key))
}

/// Rejects a report of `blk-bench` with failed requests.
pub(super) fn without_errors(line: String) -> Result<String, BenchError> {
    if number(&line, "errors")? != 0.0 {
        return Err(BenchError::missing(line, "errors=0"));
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    fn sh(script: &str) -> Program {
        Program::start("sh", Command::new("sh").args(["-c", script])).unwrap()
    }

    #[test]
    fn lines_come_with_the_time_since_the_start() {
        let mut program = sh("echo one; sleep 0.05; echo two");
        let first = program.first_byte(LIMIT).unwrap();
        let (at, line) = program.line("two", LIMIT).unwrap();
        assert_eq!(line, "two");
        // The reader may be late for the first byte, so only the time since the start has a lower bound.
        let earliest = first.max(Duration::from_millis(50));
        assert!(at >= earliest, "{first:?} {at:?}");
        program.finish(LIMIT).unwrap();
    }

    #[test]
    fn processor_time_is_told_also_after_the_end() {
        let script = "i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done; echo done";
        let mut program = sh(script);
        program.line("done", LIMIT).unwrap();
        program.lines_until_quiet(LIMIT);
        let took = program.processor_seconds().unwrap();
        assert!(took > 0.0 && took < LIMIT.as_secs_f64(), "{took}");
    }

    #[test]
    fn lines_that_came_byte_by_byte_while_nobody_listened_are_all_there() {
        const LINES: usize = 20_000;
        struct Serial(io::Cursor<String>, std::sync::mpsc::Sender<()>);
        impl Read for Serial {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                let count = self.0.read(&mut buffer[..1])?;
                if count == 0 {
                    self.1.send(()).unwrap();
                }
                Ok(count)
            }
        }
        let mut program = Program::start("true", &mut Command::new("true")).unwrap();
        let (ends, end) = channel();
        program.reads = read_in_background(Serial(io::Cursor::new("x\n".repeat(LINES)), ends));
        end.recv_timeout(LIMIT).unwrap();
        assert_eq!(program.lines_until_quiet(Duration::ZERO).len(), LINES);
    }

    #[test]
    fn a_line_may_begin_in_one_program_and_end_in_another() {
        let mut one = sh("printf 'first\\nbeg'");
        let lines = one.lines_until_quiet(LIMIT);
        let lines: Vec<_> = lines.into_iter().map(|(_, line)| line).collect();
        assert_eq!(lines, ["first"]);
        let mut two = sh("echo un");
        two.precede(one.unfinished());
        assert_eq!(two.heard("begun", LIMIT).unwrap().1, "begun");
    }

    #[test]
    fn a_program_that_ends_early_says_why() {
        let mut program = sh("echo because >&2; exit 3");
        let error = program.line("never", LIMIT).unwrap_err().to_string();
        assert!(error.contains("because"), "{error}");
    }

    #[test]
    fn numbers_are_found_by_their_key() {
        let line = "blk-bench op=read iops=19851 mb_s=2601";
        assert_eq!(number(line, "mb_s").unwrap(), 2601.0);
        assert!(number(line, "op").is_err());
        assert!(number(line, "s").is_err());
    }
}
