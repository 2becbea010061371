//! A log file of limited size.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::write_behind::WriteBehind;

/// The size, in bytes, above which the middle of a log is removed.
const MOST: u64 = 4 << 20;
/// The bytes that are then kept of its beginning, and of its end.
const KEPT: u64 = 1 << 20;
/// How often the code looks for messages that were logged meanwhile. Each time there are fewer, unless a process writes
/// as fast as a file can be read.
const MOST_TURNS: u32 = 16;
/// Takes the place of the removed messages.
const GAP: &[u8] =
    b"... messages are left out here: a long log keeps only its beginning and its end ...\n";

/// The log of a process that runs a guest.
#[derive(Debug)]
pub struct GuestLog {
    file: SharedFile,
    behind: OnceLock<WriteBehind>,
}

#[derive(Clone, Debug)]
struct SharedFile(Arc<LogFile>);

#[derive(Debug)]
struct LogFile {
    out: File,
    /// The same file, if it belongs to this process, to remove its middle. It is opened a second time because a descriptor that
    /// appends cannot write in the middle, and at once because a process in a jail cannot open it later.
    whole: Option<File>,
    turn: Mutex<()>,
}

impl GuestLog {
    /// Logs to stderr, which belongs to another process and is not shortened.
    ///
    /// # Errors
    /// There is no stderr.
    pub fn to_stderr() -> io::Result<Self> {
        Ok(Self::new(stderr()?, None))
    }

    /// Logs to `file`, which must append, or to stderr. If that is a file, it belongs to this process and is kept
    /// short, also when other output goes there, such as that of a panic.
    ///
    /// # Errors
    /// There is no stderr.
    pub fn of_process(file: Option<File>) -> io::Result<Self> {
        let out = file.map_or_else(stderr, Ok)?;
        // A file that this user may not open is not shortened.
        let whole = out.metadata()?.is_file().then(|| open_whole(&out).ok());
        Ok(Self::new(out, whole.flatten()))
    }

    fn new(out: File, whole: Option<File>) -> Self {
        let turn = Mutex::default();
        Self {
            file: SharedFile(Arc::new(LogFile { out, whole, turn })),
            behind: OnceLock::new(),
        }
    }

    /// From now on, a disk that hangs blocks no message. This starts a thread, so a process enters its jail first.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn write_behind(&self) -> io::Result<()> {
        let behind = WriteBehind::new(self.file.clone())?;
        self.behind.get_or_init(|| behind);
        Ok(())
    }

    /// Whether the log is a terminal.
    #[must_use]
    pub fn is_terminal(&self) -> bool {
        self.file.0.out.is_terminal()
    }

    /// Removes the middle of the log if it is too long.
    pub fn shorten(&self) {
        // A write in progress does that too, and may hang.
        if let Ok(turn) = self.file.0.turn.try_lock() {
            self.file.0.shorten(&turn);
        }
    }
}

impl LogFile {
    fn shorten(&self, _turn: &MutexGuard<'_, ()>) {
        if let Some(whole) = &self.whole {
            // The error cannot be logged here; the next message tries again.
            let _ = shorten_to(&self.out, whole, MOST, KEPT);
        }
    }
}

impl Write for SharedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let turn = self.0.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let written = (&self.0.out).write(bytes)?;
        self.0.shorten(&turn);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for &GuestLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.behind.get() {
            Some(behind) => behind.append(bytes).map(|()| bytes.len()),
            None => self.file.clone().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn stderr() -> io::Result<File> {
    Ok(io::stderr().as_fd().try_clone_to_owned()?.into())
}

/// Removes the middle of `log` if it is too long. Its writers must append; they go on at its end.
///
/// # Errors
/// The log is as long as before; or its end is lost, because the disk is full.
pub fn shorten(log: &File) -> io::Result<()> {
    if log.metadata()?.len() <= MOST {
        return Ok(());
    }
    shorten_to(log, &open_whole(log)?, MOST, KEPT)
}

/// Opens the file of `log` again, to read and write anywhere in it.
fn open_whole(log: &File) -> io::Result<File> {
    let path = format!("/proc/self/fd/{}", log.as_raw_fd());
    File::options().read(true).write(true).open(path)
}

/// As [`shorten`]; `whole` is the file of `log`, opened by [`open_whole`].
fn shorten_to(log: &File, whole: &File, most: u64, kept: u64) -> io::Result<()> {
    // The process and its parent may both find the log too long.
    if whole.metadata()?.len() <= most || whole.try_lock().is_err() {
        return Ok(());
    }
    let shortened = leave_out(log, whole, most, kept);
    whole.unlock()?;
    shortened
}

fn leave_out(log: &File, whole: &File, most: u64, kept: u64) -> io::Result<()> {
    let length = whole.metadata()?.len();
    if length <= most {
        return Ok(());
    }
    let part = |at| {
        let mut part = vec![0; usize::try_from(kept).map_err(io::Error::other)?];
        whole.read_exact_at(&mut part, at).map(|()| part)
    };
    let (first, last) = (part(0)?, part(length - kept)?);
    let end = end_of_first(&first);
    let last = [GAP, &last[start_of_last(&last)..]].concat();
    match put(whole, &last, end as u64, length) {
        Ok(length) => {
            whole.set_len(length)?;
            // A message that another process logged at this very moment is lost, perhaps from the middle of a line.
            // The next message may be the reason why the process ends, so it begins on a new line.
            let mut byte = [0];
            whole.read_exact_at(&mut byte, length - 1)?;
            match byte {
                [b'\n'] => Ok(()),
                _ => { log }.write_all(b"\n"),
            }
        }
        // A copy-on-write file system may have no room until the file is cut.
        Err(_) => {
            whole.set_len(end as u64)?;
            { log }.write_all(&last)
        }
    }
}

/// Writes `last` at `at`, followed by the messages that were logged since the log had `length`. Returns the new
/// end of the log. Until the file is cut, its end is still the end of the log, even if this process dies.
fn put(whole: &File, last: &[u8], at: u64, mut length: u64) -> io::Result<u64> {
    whole.write_all_at(last, at)?;
    let mut end = at + last.len() as u64;
    for _ in 0..MOST_TURNS {
        let more = whole.metadata()?.len().saturating_sub(length);
        if more == 0 {
            break;
        }
        let mut bytes = vec![0; usize::try_from(more.min(KEPT)).map_err(io::Error::other)?];
        whole.read_exact_at(&mut bytes, length)?;
        whole.write_all_at(&bytes, end)?;
        length += bytes.len() as u64;
        end += bytes.len() as u64;
    }
    Ok(end)
}

/// The end of the first part: after a whole line, and before an earlier gap.
fn end_of_first(part: &[u8]) -> usize {
    let gap = part.windows(GAP.len()).position(|window| window == GAP);
    let line = || part.iter().rposition(|&byte| byte == b'\n');
    let end = gap.or_else(|| line().map(|at| at + 1));
    end.unwrap_or_else(|| part.iter().rposition(is_start).unwrap_or(0))
}

/// The start of the last part: at a line, or at least at a character.
fn start_of_last(part: &[u8]) -> usize {
    let line = part.iter().position(|&byte| byte == b'\n');
    // The last line may fill the whole part.
    let line = line.map(|at| at + 1).filter(|&at| at < part.len());
    line.unwrap_or_else(|| part.iter().position(is_start).unwrap_or(0))
}

/// Whether `byte` begins a UTF-8 character.
const fn is_start(byte: &u8) -> bool {
    *byte & 0xc0 != 0x80
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    const LONG: u64 = 4000;
    const PART: u64 = 1000;

    fn log(path: &Path) -> File {
        let mut options = File::options();
        options.append(true).create(true).open(path).unwrap()
    }

    #[test]
    fn the_first_and_the_last_of_a_log_are_kept_however_much_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        // The process and its parent have one each.
        let logs = [(); 2].map(|()| log(&path));
        let wholes = logs.each_ref().map(|log| open_whole(log).unwrap());
        for number in 0..5000 {
            writeln!(&logs[0], "message {number} of a guest: é").unwrap();
            let turn = number % 2;
            shorten_to(&logs[turn], &wholes[turn], LONG, PART).unwrap();
            assert!(logs[0].metadata().unwrap().len() <= LONG);
        }
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("message 0 of a guest: é\nmessage 1 "));
        assert!(text.ends_with("\nmessage 4999 of a guest: é\n"));
        let gap = str::from_utf8(GAP).unwrap();
        assert_eq!(text.matches(gap).count(), 1, "{text}");
        let whole = |line: &str| line.starts_with("message ") && line.ends_with('é');
        assert!(
            text.lines()
                .all(|line| whole(line) || line == gap.trim_end())
        );
    }

    #[test]
    fn a_log_without_lines_stays_short_and_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = log(&path);
        let whole = open_whole(&log).unwrap();
        for _ in 0..3000 {
            { &log }.write_all("é€".as_bytes()).unwrap();
            shorten_to(&log, &whole, LONG, PART).unwrap();
        }
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.len() as u64 <= LONG && text.trim_end().ends_with("é€"));
    }

    #[test]
    fn a_process_keeps_its_own_log_short_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = GuestLog::of_process(Some(log(&path))).unwrap();
        let line = format!("{}\n", "x".repeat(1 << 16));
        for _ in 0..100 {
            { &log }.write_all(line.as_bytes()).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= MOST);
        }
        // Output that does not pass through `GuestLog`.
        let mut other = self::log(&path);
        other.write_all(&vec![b'y'; 5 << 20]).unwrap();
        other.write_all(b"\nerror: why\n").unwrap();
        log.shorten();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.len() as u64 <= MOST && text.starts_with('x'));
        assert!(text.ends_with("\nerror: why\n"));
        assert!(GuestLog::to_stderr().unwrap().file.0.whole.is_none());
    }

    #[test]
    fn a_log_is_kept_short_by_a_process_that_sees_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = GuestLog::of_process(Some(log(&path))).unwrap();
        let empty = dir.path().join("empty");
        fs::create_dir(&empty).unwrap();
        let write = move || {
            // Gives this thread alone an empty root directory. `unshare` is deprecated only because of its flag for open
            // files.
            #[allow(deprecated)]
            rustix::thread::unshare(rustix::thread::UnshareFlags::FS)?;
            rustix::process::chroot(&empty)?;
            let line = format!("{}\n", "x".repeat(1 << 16));
            (0..100).try_for_each(|_| { &log }.write_all(line.as_bytes()))
        };
        match std::thread::spawn(write).join().unwrap() {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                godwit_testkit::skipped!("only root can have no files: {error}");
            }
            written => {
                written.unwrap();
                assert!(fs::metadata(&path).unwrap().len() <= MOST);
            }
        }
    }
}
