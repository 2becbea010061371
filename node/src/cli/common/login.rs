//! The name of a new guest, and the password of its image's own user. Every user of the machine can see a command line
//! (`ps`), so a password is typed or read from a file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::foreground::terminal::RawTerminal;

/// The most bytes of a password.
const MOST: u64 = 1024;
const MAX_FILE_BYTES: u64 = 64 << 10;

/// What a guest calls itself, and how its console is logged in to.
#[derive(Args, Clone, Debug)]
pub(crate) struct Login {
    /// Guest hostname [default: the VM name]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Prompt for a console password for the image's default user, such as debian or ubuntu. With cloud-init, SSH accepts only
    /// keys; other images may accept this password over SSH too
    #[arg(long, conflicts_with = "password_file")]
    password: bool,
    /// Read the console password from the first line of this file, or from stdin with -
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl Login {
    /// Whether any of the options is given.
    pub(crate) const fn is_given(&self) -> bool {
        self.hostname.is_some() || self.has_password()
    }

    pub(crate) const fn has_password(&self) -> bool {
        self.password || self.password_file.is_some()
    }

    /// The name that the guest gives itself.
    pub(crate) fn hostname(&self, guest: &str) -> Result<String, CodedError> {
        let Some(name) = &self.hostname else {
            return Ok(guest.into());
        };
        // RFC 1123, section 2.1; 64 is what Linux takes (HOST_NAME_MAX).
        let is_label = |label: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
            !label.is_empty() && label.chars().all(is_plain) && label.trim_matches('-') == label
        };
        match name.len() <= 64 && name.split('.').all(is_label) {
            true => Ok(name.clone()),
            false => {
                let text = format!("{name:?} is not a valid hostname");
                Err(CodedError::new(ErrorCode::Usage, text).with_fix(
                    "use up to 64 letters, digits and dashes, with dots between the parts",
                ))
            }
        }
    }

    /// Prompts for the password, with `--password`.
    pub(crate) fn prompt(&self) -> Result<Option<String>, CodedError> {
        self.password.then(typed).transpose()
    }

    /// Reads the password, with `--password-file`.
    pub(crate) fn password_from_file(&self) -> Result<Option<String>, CodedError> {
        self.password_file.as_deref().map(read_password).transpose()
    }
}

/// The first line of a file, or of stdin for `-`.
pub(crate) fn read_password(path: &Path) -> Result<String, CodedError> {
    match path == "-" {
        true => first_line(io::stdin().lock(), path),
        false => first_line(
            File::open(path).map_err(|error| unreadable(path, &error))?,
            path,
        ),
    }
}

fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> CodedError {
    let text = format!("cannot read a password from {}: {error}", path.display());
    CodedError::new(ErrorCode::Usage, text)
        .with_fix("specify a file with the password on its first line")
}

fn first_line(from: impl Read, path: &Path) -> Result<String, CodedError> {
    let mut bytes = Vec::new();
    let read = from.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes);
    if read.map_err(|error| unreadable(path, &error))? as u64 > MAX_FILE_BYTES {
        return Err(unreadable(path, &"it is larger than 64 KiB"));
    }
    let text =
        godwit_system::encoding::decode(&bytes).map_err(|_| unreadable(path, &"it is not text"))?;
    match text.lines().next().unwrap_or_default() {
        "" => Err(unreadable(path, &"its first line is empty")),
        line if line.len() as u64 > MOST => Err(unreadable(
            path,
            &"its first line is longer than 1,024 bytes",
        )),
        line => Ok(line.into()),
    }
}

/// Asks twice, since nothing of it is shown.
pub(crate) fn typed() -> Result<String, CodedError> {
    let usage = |text: &str| CodedError::new(ErrorCode::Usage, text);
    let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
    let terminal = RawTerminal::enter(&io::stdin()).map_err(failed)?;
    if terminal.is_none() {
        let text = "cannot prompt for a password: standard input is not a terminal";
        return Err(usage(text).with_fix("use --password-file FILE, or - for standard input"));
    }
    let ask = |question: &str| {
        let _ = write!(io::stderr(), "{question}: ");
        let line = hidden(&mut io::stdin().lock()).map_err(failed);
        let _ = write!(io::stderr(), "\r\n");
        line?.ok_or_else(|| usage("no password was entered"))
    };
    let password = ask("password for the guest user")?;
    match ask("repeat the password")? == password {
        true => Ok(password),
        false => Err(usage("the passwords do not match").with_fix("try again")),
    }
}

/// A line from a raw terminal, without its end. `None` if the user gives up or types nothing.
fn hidden(from: &mut impl Read) -> io::Result<Option<String>> {
    // Ctrl-C, Ctrl-D and Ctrl-U.
    const INTERRUPT: u8 = 3;
    const END: u8 = 4;
    const CLEAR: u8 = 21;
    let (mut line, mut byte) = (Vec::new(), [0]);
    while from.read(&mut byte)? == 1 {
        match byte[0] {
            INTERRUPT => return Ok(None),
            b'\r' | b'\n' | END => break,
            CLEAR => line.clear(),
            // A character may have several bytes.
            8 | 127 => while line.pop().is_some_and(|last: u8| last & 0xc0 == 0x80) {},
            byte if (line.len() as u64) < MOST => line.push(byte),
            _ => {}
        }
    }
    let line = String::from_utf8(line).map_err(io::Error::other)?;
    Ok((!line.is_empty()).then_some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_typed_can_be_corrected_and_given_up() {
        for (typed, line) in [
            (&b"secret\rmore"[..], Some("secret")),
            (b"sex\x7fcret\r", Some("secret")),
            ("ü\u{7f}\u{7f}ä\n".as_bytes(), Some("ä")),
            (b"wrong\x15right\x04", Some("right")),
            (b"secret\x03", None),
            (b"\r", None),
        ] {
            let found = hidden(&mut &typed[..]).unwrap();
            assert_eq!(found.as_deref(), line, "{typed:?}");
        }
    }

    #[test]
    fn a_password_is_the_first_line_of_a_file() {
        let read = |text: &str| first_line(text.as_bytes(), Path::new("f"));
        assert_eq!(read("secret word\r\nmore").unwrap(), "secret word");
        assert_eq!(read("\u{feff}secret").unwrap(), "secret");
        assert!(read(&"a\n".repeat(40_000)).is_err());
        for text in ["", "\nsecret", &"a".repeat(1025)] {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains("first line"), "{error}");
        }
    }

    #[test]
    fn a_guest_calls_itself_by_its_name_or_another() {
        let login = |hostname: Option<&str>| Login {
            hostname: hostname.map(Into::into),
            password: false,
            password_file: None,
        };
        assert_eq!(login(None).hostname("web").unwrap(), "web");
        let named = login(Some("Web-1.example.org"));
        assert_eq!(named.hostname("web").unwrap(), "Web-1.example.org");
        for name in ["", "web_1", "a..b", "-a", "a b", "web\n"] {
            assert!(login(Some(name)).hostname("web").is_err(), "{name:?}");
        }
    }
}
