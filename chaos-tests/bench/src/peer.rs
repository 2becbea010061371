//! QEMU, the VMM that Godwit is compared with.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use godwit_chaos_tests::nested::newest_qemu::NewestQemu;

const QUERY: Duration = Duration::from_secs(20);

/// A QEMU that can be run here.
#[derive(Debug)]
pub struct Peer {
    source: Source,
    version: String,
}

#[derive(Debug)]
enum Source {
    Fetched(NewestQemu),
    Installed,
}

impl Source {
    fn command(&self) -> Command {
        match self {
            Self::Fetched(qemu) => qemu.command(),
            Self::Installed => Command::new("qemu-system-x86_64"),
        }
    }
}

impl Peer {
    /// The newest QEMU of Debian, else the one that is installed. Says loudly when there is none.
    #[must_use]
    pub fn find() -> Option<Self> {
        let fetched = match NewestQemu::fetch() {
            Ok(qemu) => Some(Source::Fetched(qemu)),
            Err(error) => {
                eprintln!("bench: cannot download QEMU: {error}");
                None
            }
        };
        fetched
            .into_iter()
            .chain([Source::Installed])
            .find_map(Self::probe)
            .or_else(|| {
                eprintln!("bench: NO BASELINE: skipping all comparisons");
                None
            })
    }

    /// The installed QEMU, which can load the host's block drivers.
    pub(super) fn installed() -> Option<Self> {
        Self::probe(Source::Installed)
    }

    fn probe(source: Source) -> Option<Self> {
        let version = external::run(source.command().arg("--version"), QUERY).ok()?;
        let version = version.lines().next()?.to_owned();
        Some(Self { source, version })
    }

    /// What it says about itself.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.version
    }

    /// A command that runs it; arguments are the caller's.
    #[must_use]
    pub fn command(&self) -> Command {
        self.source.command()
    }

    /// The directory with the files of its packages, if it was downloaded.
    pub(super) fn packages(&self) -> Option<&Path> {
        match &self.source {
            Source::Fetched(qemu) => Some(qemu.root()),
            Source::Installed => None,
        }
    }
}
