//! The programs that this crate runs: `ip` and `nft`, which know every kernel's interfaces.

use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::thread;

use serde::de::DeserializeOwned;

use crate::error::NetworkError;

/// The longest message of a program that an error repeats, in characters.
const MAX_MESSAGE: usize = 500;

/// A program and the package that has it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Program {
    name: &'static str,
    package: &'static str,
}

pub(crate) const IP: Program = Program {
    name: "ip",
    package: "iproute2",
};
pub(crate) const NFT: Program = Program {
    name: "nft",
    package: "nftables",
};

impl Program {
    pub(crate) const fn of_iptables(name: &'static str) -> Self {
        Self {
            name,
            package: "iptables",
        }
    }

    /// Runs the program with `input`, and returns what it writes. `operation` is for the error.
    pub(crate) fn run(
        self,
        operation: &'static str,
        arguments: &[&str],
        input: &str,
    ) -> Result<Vec<u8>, NetworkError> {
        let output = self
            .output(arguments, input)
            .map_err(|source| NetworkError::Program {
                program: self.name,
                package: self.package,
                source,
            })?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let message = String::from_utf8_lossy(&output.stderr);
        let words: Vec<_> = message.split_whitespace().collect();
        Err(NetworkError::Refused {
            operation,
            program: self.name,
            message: words.join(" ").chars().take(MAX_MESSAGE).collect(),
        })
    }

    /// As [`Program::run`], for an answer in JSON.
    pub(crate) fn ask<T: DeserializeOwned>(
        self,
        operation: &'static str,
        arguments: &[&str],
    ) -> Result<T, NetworkError> {
        let answer = self.run(operation, arguments, "")?;
        // `ip` writes nothing at all for an empty list.
        let answer = match answer.trim_ascii() {
            b"" => b"[]",
            answer => answer,
        };
        serde_json::from_slice(answer).map_err(|source| NetworkError::Answer {
            program: self.name,
            package: self.package,
            source,
        })
    }

    fn output(self, arguments: &[&str], input: &str) -> io::Result<std::process::Output> {
        let mut child = Command::new(self.name)
            .args(arguments)
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let stdin = child.stdin.take();
        thread::scope(|scope| {
            // In a thread of its own: a program that writes before it has read everything would wait for ever. One
            // that ends without reading says why.
            scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
            child.wait_with_output()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_is_missing_is_told_with_its_package() {
        let program = Program {
            name: "godwit-no-such-program",
            package: "nftables",
        };
        let error = program.run("read the rules", &[], "").unwrap_err().coded();
        let text = error.to_string();
        assert!(text.contains("install the package nftables"), "{text}");
    }

    #[test]
    fn what_a_program_says_is_repeated_in_one_line() {
        let sh = Program {
            name: "sh",
            package: "dash",
        };
        let error = sh.run("try", &[], "echo 'no\nway' >&2; exit 1");
        assert_eq!(
            error.unwrap_err().to_string(),
            "cannot try: sh failed: no way"
        );
        let long = "x".repeat(1 << 20);
        let echoed = sh.run("try", &["-c", "cat"], &long).unwrap();
        assert_eq!(echoed.len(), long.len());
        assert!(sh.run("try", &["-c", "exit 0"], &long).is_ok());
    }
}
