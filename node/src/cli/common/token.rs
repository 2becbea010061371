//! Reads tokens. Every user of the machine can see a command line (`ps`), so a token can also come from standard
//! input or a file.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_migration::transport::Token;
use godwit_proto::codes::CodedError;

use godwit_peers::identity::JoinToken;
use godwit_system::encoding;

use super::error::usage;

/// In place of a token: it comes on standard input.
const STDIN: &str = "-";
/// How all tokens begin, of whatever kind and version: `godwit1_`, `godwit-join1_`.
const START: &str = "godwit";
/// The most bytes that are searched for a token.
const MOST: u64 = 64 << 10;
/// More than any token has, in bytes.
const LONGEST: usize = 4096;

/// The token that a `godwit receive` printed.
#[derive(Args, Debug)]
pub(crate) struct TokenArgs {
    /// Token printed by `godwit receive`; `-` reads it from stdin, which hides it from other users on this host
    #[arg(long, value_name = "TOKEN", required_unless_present = "token_file")]
    token: Option<String>,
    /// Read the token from this file, such as one written by `godwit receive --token-file`
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Reads the token.
    pub(crate) fn read(&self) -> Result<String, CodedError> {
        read(self.token.as_deref(), self.token_file.as_deref())
    }
}

/// The token that is `given`, or the one in `file` or on standard input.
pub(crate) fn read(given: Option<&str>, file: Option<&Path>) -> Result<String, CodedError> {
    match (given, file) {
        (_, Some(path)) => {
            let found = File::open(path).and_then(|file| find(BufReader::new(file), || {}));
            told(found, &path.display().to_string())
        }
        (Some(STDIN), None) => {
            let is_typed = io::stdin().is_terminal();
            if is_typed {
                eprintln!("token:");
            }
            let go_on = || {
                if is_typed {
                    eprintln!("the token is incomplete; paste the rest, or press Enter:");
                }
            };
            told(find(io::stdin().lock(), go_on), "standard input")
        }
        (given, None) => {
            let given = given.unwrap_or_default();
            // Whoever reads what is no token says so.
            let found = find(given.as_bytes(), || {}).ok().flatten();
            Ok(found.unwrap_or_else(|| given.to_owned()))
        }
    }
}

/// The first token in a text. Others may stand before it, such as where a guest is awaited, and terminals wrap it into several
/// lines: `go_on` is called where one has ended, and the token has not.
fn find(from: impl BufRead, go_on: impl Fn()) -> io::Result<Option<String>> {
    let mut from = from.take(MOST);
    if from.fill_buf()?.first().is_some_and(|byte| *byte >= 0xfe) {
        // UTF-16: its line ends are seen when it is decoded.
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let text = encoding::decode(&bytes).map_err(io::Error::other)?;
        return find(text.as_bytes(), go_on);
    }
    let (mut token, mut line) = (Wrapped::default(), Vec::new());
    while from.read_until(b'\n', &mut line)? > 0 {
        let text = String::from_utf8_lossy(&line);
        if token.is_begun() && text.trim().is_empty() {
            break;
        }
        if let Some(whole) = token.add(&text) {
            return Ok(Some(whole));
        }
        if token.is_begun() {
            go_on();
        }
        line.clear();
    }
    Ok(token.first)
}

/// A token of which not all may have been seen.
#[derive(Default)]
struct Wrapped {
    /// Up to here.
    so_far: String,
    /// The first piece of the first one: what is told of when none is whole.
    first: Option<String>,
}

impl Wrapped {
    fn is_begun(&self) -> bool {
        !self.so_far.is_empty()
    }

    /// The token, if it is whole with this line.
    fn add(&mut self, line: &str) -> Option<String> {
        let is_of_token = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        for piece in line
            .split(|c| !is_of_token(c))
            .filter(|piece| !piece.is_empty())
        {
            let begins = piece.starts_with(START) && piece.contains('_');
            if begins {
                self.first.get_or_insert_with(|| piece.to_owned());
                self.so_far.clear();
            }
            if begins || self.is_begun() {
                self.so_far.push_str(piece);
            }
            // Its checksum is its end.
            let is_whole =
                self.so_far.parse::<Token>().is_ok() || self.so_far.parse::<JoinToken>().is_ok();
            if is_whole {
                return Some(std::mem::take(&mut self.so_far));
            }
            if self.so_far.len() > LONGEST {
                self.so_far.clear();
            }
        }
        None
    }
}

fn told(found: io::Result<Option<String>>, place: &str) -> Result<String, CodedError> {
    let text = match found {
        Ok(Some(token)) => return Ok(token),
        Ok(None) => format!("no token found in {place}"),
        Err(error) => format!("cannot read a token from {place}: {error}"),
    };
    let fix = "use the text that begins with \"godwit1_\" or \"godwit-join1_\", exactly as it was printed";
    Err(usage(text, fix))
}

#[cfg(test)]
mod tests {
    use godwit_migration::transport::Fingerprint;

    use super::*;

    fn token() -> String {
        let target = Fingerprint::from_bytes([7; 32]);
        let address = "192.0.2.7:7401".parse().unwrap();
        Token::generate(target, &[address]).unwrap().to_text()
    }

    fn join_token() -> String {
        let token = JoinToken {
            authority: [1; 32],
            secret: [2; 16],
            expires_unix_seconds: 3,
            addresses: vec!["node1.example.com:7400".into()],
            issuer: None,
        };
        token.to_text()
    }

    #[test]
    fn a_token_is_found_in_what_was_written_with_it_and_nowhere_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let read = || read(None, Some(&path));
        assert!(read().unwrap_err().to_string().contains("cannot read"));
        let token = token();
        for text in [
            format!("192.0.2.7:7401\n{token} \n"),
            format!("\u{feff}{token}\r\n"),
            format!(
                "godwit: waiting for a VM; migrate one here with\n  godwit migrate --token -\n\
                 and enter this token when prompted\n  {token}\n"
            ),
            format!("Use `{token}`, please."),
        ] {
            std::fs::write(&path, &text).unwrap();
            assert_eq!(read().unwrap(), token, "{text}");
        }
        let utf16 = format!("\u{feff}192.0.2.7:7401\r\n{token}\r\n");
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&path, utf16).unwrap();
        assert_eq!(read().unwrap(), token);
        std::fs::write(&path, "\n192.0.2.7:7401\n").unwrap();
        assert!(read().unwrap_err().to_string().contains("no token"));
        // No more of it is read than a token can take.
        for endless in *b"\na" {
            let found = find(BufReader::new(io::repeat(endless)), || {});
            assert_eq!(found.unwrap(), None);
        }
    }

    #[test]
    fn a_token_that_a_terminal_has_wrapped_is_whole_again() {
        for token in [token(), join_token()] {
            for (width, end) in [(20, "\n"), (37, "\r\n"), (40, "  \n  "), (64, " ")] {
                let lines: Vec<_> = token.as_bytes().chunks(width).collect();
                let lines = lines.iter().map(|line| str::from_utf8(line).unwrap());
                let wrapped = lines.collect::<Vec<_>>().join(end);
                assert_eq!(read(Some(&wrapped), None).unwrap(), token);
                // What follows is not waited for.
                let text = format!("{wrapped}\n");
                let typed = text.as_bytes().chain(Silent);
                let asked = std::cell::Cell::new(0);
                let found = find(BufReader::new(typed), || asked.set(asked.get() + 1));
                assert_eq!(found.unwrap().as_ref(), Some(&token));
                assert_eq!(asked.get() + 1, text.lines().count());
            }
        }
    }

    /// A terminal at which nobody types any more.
    struct Silent;

    impl io::Read for Silent {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            panic!("it would wait for ever");
        }
    }

    #[test]
    fn a_damaged_token_is_left_to_who_can_say_what_is_wrong() {
        let token = token();
        let cut = &token[..token.len() - 1];
        for text in [format!("{cut}\n"), format!("{cut}\n\nand more\n")] {
            let found = find(text.as_bytes(), || {}).unwrap();
            assert_eq!(found.as_deref(), Some(cut));
        }
        for given in ["godwit1_x", "nonsense", "godwit-join9_x", ""] {
            assert_eq!(read(Some(given), None).unwrap(), given);
        }
        // As many words as there can be take no longer than a moment.
        let words = format!("godwit1_ {}", "a ".repeat(40_000));
        assert_eq!(
            find(words.as_bytes(), || {}).unwrap().as_deref(),
            Some("godwit1_")
        );
    }
}
