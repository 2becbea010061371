//! `godwit top`: what nodes and guests use, as it changes.

mod past;
mod rows;
mod screen;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Client, is_transient};
use godwit_proto::api::{Guest, Node, Time, Usage};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use godwit_system::wait::{self, Watched};

use self::rows::{Rows, SortBy};
use self::screen::Screen;
use crate::cli::common::session::{Reach, Session, print};

/// How often new readings and the terminal's size are looked for.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a daemon may be away, as when it is started anew.
const LONGEST_INTERRUPTION: Duration = Duration::from_secs(5);
const INTERRUPT: u8 = 3;

const KEYS: &str = "\
Nodes: LOAD is the load average, CPUS the number of CPUs, and AVAILABLE the available
memory. VMs: CPU is the number of CPUs in use, MEMORY the memory the guest has
touched, and SIZE its memory size. DISKS and NETWORKS show VM traffic in bytes, both
directions combined; -o json reports each direction separately.

On a terminal, the tables refresh continuously. Press q to quit, or p, m, d, n or a
to sort by CPU, memory, disk, network or name.";

/// Show CPU, memory, disk and network usage of nodes and VMs, now or at an earlier time
#[derive(Args, Debug)]
#[command(after_help = KEYS)]
pub(crate) struct Top {
    #[command(flatten)]
    reach: Reach,
    /// Print the tables once and exit; this is the default without a terminal
    #[arg(long)]
    once: bool,
    /// Sort order
    #[arg(long, value_enum, value_name = "KEY", default_value_t = SortBy::Processor)]
    sort: SortBy,
    /// Show only nodes
    #[arg(long, conflicts_with = "guests")]
    nodes: bool,
    /// Show only VMs
    #[arg(long)]
    guests: bool,
    #[command(flatten)]
    past: past::Past,
}

impl Top {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            if let Some((from, to)) = self.past.range() {
                return self.print_past(session, from, to);
            }
            let is_watched =
                !self.once && session.output.is_for_people() && io::stdout().is_terminal();
            let cluster = session.fetch(session.client.cluster_status())?;
            match is_watched {
                true => self.watch(session, &cluster.name),
                false => self.print(session),
            }
        })
    }

    fn print(&self, session: &mut Session) -> Result<(), CodedError> {
        let usage = session.client.usage().wait()?;
        let rows = self.rows(&session.client, &usage, self.sort)?;
        match session.output.is_for_people() {
            true => print(&rows.tables()),
            false => session.print(&rows),
        }
    }

    fn print_past(&self, session: &Session, from: Time, to: Time) -> Result<(), CodedError> {
        let mut summary = session.fetch(session.client.load_summary(from, to))?;
        for (all, is_hidden) in [
            (&mut summary.nodes, self.guests),
            (&mut summary.guests, self.nodes),
        ] {
            all.retain(|_| !is_hidden);
            past::sort(all, self.sort);
        }
        if summary.incomplete {
            session
                .output
                .warn("samples may be missing, because their files were damaged, deleted or out of space, or nodes that store them did not respond");
        }
        match session.output.is_for_people() {
            true => print(&past::tables(&summary)),
            false => session.print(&summary),
        }
    }

    fn rows(&self, client: &Client, usage: &Usage, by: SortBy) -> Result<Rows, CodedError> {
        // What this node knows is new enough for names, and is there without a majority.
        let nodes = client.list::<Node>().stale(true).wait()?.items;
        let guests = client.list::<Guest>().stale(true).wait()?.items;
        let mut rows = Rows::new(usage, &nodes, &guests);
        if self.guests {
            rows.nodes = None;
        }
        if self.nodes {
            rows.guests = None;
        }
        rows.sort(by);
        Ok(rows)
    }

    /// Shows each reading until the user leaves, or the daemon is away for too long.
    fn watch(&self, session: &mut Session, cluster: &str) -> Result<(), CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
        let signals = Signals::install().map_err(failed)?;
        let readings = readings(self.reach.client()?);
        let mut screen = Screen::enter().map_err(failed)?;
        let (mut by, mut rows, mut shown) = (self.sort, None, String::new());
        loop {
            let news = news(&readings)?;
            if let Some(usage) = news {
                match self.rows(&session.client, &usage, by) {
                    Err(error) if !is_transient(&error) => return Err(error),
                    found => rows = found.ok().or(rows),
                }
            }
            if let Some(rows) = &mut rows {
                rows.sort(by);
                shown = rows.tables();
            }
            let head = format!(
                "cluster {cluster}, sorted by {}; press q to quit",
                format!("{by:?}").to_lowercase()
            );
            screen.draw(&format!("{head}\n\n{shown}")).map_err(failed)?;
            match self.key(&screen, signals).map_err(failed)? {
                Key::Leave => return Ok(()),
                Key::Sort(other) => by = other,
                Key::None => {}
            }
        }
    }

    /// The next key, or none for a moment.
    fn key(&self, screen: &Screen, signals: Signals) -> io::Result<Key> {
        let deadline = Some(Instant::now() + LOOK_EVERY);
        let stdin = io::stdin();
        let [is_over, has_key] = match screen.has_keys() {
            true => wait::ready(
                [Watched::readable(&signals), Watched::readable(&stdin)],
                deadline,
            )?,
            false => [
                wait::ready([Watched::readable(&signals)], deadline)?[0],
                false,
            ],
        };
        let mut key = [0];
        Ok(match is_over {
            true => Key::Leave,
            // Past the buffer of `Stdin`, in which a second key would not be seen.
            false if has_key => match rustix::io::read(&stdin, &mut key)? {
                0 => Key::Leave,
                _ => Key::of(key[0]),
            },
            false => Key::None,
        })
    }
}

/// What a key asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Key {
    Leave,
    Sort(SortBy),
    None,
}

impl Key {
    fn of(key: u8) -> Self {
        match key {
            b'q' | b'Q' | INTERRUPT => Self::Leave,
            b'p' => Self::Sort(SortBy::Processor),
            b'm' => Self::Sort(SortBy::Memory),
            b'd' => Self::Sort(SortBy::Disk),
            b'n' => Self::Sort(SortBy::Network),
            b'a' => Self::Sort(SortBy::Name),
            _ => Self::None,
        }
    }
}

/// The latest reading that has come since the last was taken.
fn news(readings: &Receiver<Result<Usage, CodedError>>) -> Result<Option<Usage>, CodedError> {
    let mut latest = None;
    loop {
        match readings.try_recv() {
            Ok(reading) => latest = Some(reading?),
            Err(TryRecvError::Empty | TryRecvError::Disconnected) => return Ok(latest),
        }
    }
}

/// Follows the readings in a thread of its own, until it fails for good or nobody takes them any more.
fn readings(client: Client) -> Receiver<Result<Usage, CodedError>> {
    let (sender, readings) = mpsc::channel();
    thread::spawn(move || {
        let error = follow(&client, &sender);
        let _ = sender.send(Err(error));
    });
    readings
}

fn follow(client: &Client, sender: &Sender<Result<Usage, CodedError>>) -> CodedError {
    let mut last = Instant::now();
    loop {
        let watched = client.watch_usage().try_for_each(|usage| {
            let usage = usage?;
            last = Instant::now();
            let gone = |_| CodedError::new(ErrorCode::Other, "the display has closed");
            sender.send(Ok(usage)).map_err(gone)
        });
        match watched {
            Err(error) if is_transient(&error) && last.elapsed() < LONGEST_INTERRUPTION => {
                thread::sleep(LOOK_EVERY);
            }
            Err(error) => return error,
            Ok(()) => {}
        }
    }
}
