//! Guest processes that try to get out of their jail: started by a node's daemon, as every guest is.

#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::io::Read;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use godwit_lab::{Lab, Options};
use godwit_testkit::until;

const MISBEHAVING: &str = env!("CARGO_BIN_EXE_misbehaving");
/// A cluster of nodes that are started by the misbehaving program. It ends with this, and its guests with it.
struct Cluster {
    lab: Lab,
    /// Has the program and its plans.
    dir: tempfile::TempDir,
    /// One at a time: what another test starts could still have the program open for writing, which then does not run.
    _turn: MutexGuard<'static, ()>,
}

impl Cluster {
    fn of(count: usize, options: &[&str]) -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = tempfile::tempdir().unwrap();
        // Beside the program lies what its guest processes try.
        let program = dir.path().join("godwit");
        if fs::hard_link(MISBEHAVING, &program).is_err() {
            fs::copy(MISBEHAVING, &program).unwrap();
        }
        let mut lab = Lab::new(Options {
            daemon_options: options.iter().map(|&option| option.into()).collect(),
            fast_leases: false,
            ..Options::new(program, "jail", &["a", "b"][..count])
        })
        .unwrap();
        lab.form().unwrap();
        Self { lab, dir, _turn }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn guests(&self, node: usize) -> PathBuf {
        self.lab.data_dirs()[node].join("guests")
    }

    fn godwit(&self) -> Command {
        let mut command = Command::new(self.at("godwit"));
        command.env("GODWIT_SOCKET", self.lab.socket(0));
        command
    }

    /// What the first node says; `None` if it refuses.
    fn asked(&self, arguments: &[&str]) -> Option<String> {
        let said = self.godwit().args(arguments).output().unwrap();
        let is_done = said.status.success();
        is_done.then(|| String::from_utf8(said.stdout).unwrap())
    }

    fn done(&self, arguments: &[&str]) -> String {
        let said = self.asked(arguments);
        said.unwrap_or_else(|| panic!("{arguments:?} is refused"))
    }

    /// What guest processes are to try from here on.
    fn try_all(&self, plans: &[(&str, String)]) {
        let lines = plans.iter().map(|(kind, what)| format!("{kind} {what}\n"));
        fs::write(self.at("godwit.plans"), lines.collect::<String>()).unwrap();
    }

    /// The log of the one guest process of a node. It can be read also when its name is gone.
    fn log(&self, node: usize) -> File {
        let guests = self.guests(node);
        until("there is a guest process", || {
            let process = fs::read_dir(&guests).ok()?.next()?.ok()?;
            File::open(process.path().join("guest.log")).ok()
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in (0..self.lab.names().len()).filter(|_| thread::panicking()) {
            let log = fs::read_to_string(self.lab.log(node)).unwrap_or_default();
            eprintln!("the log of node {node}:\n{log}");
        }
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[test]
fn a_guest_process_that_was_broken_into_reaches_nothing_in_any_phase_of_its_life() {
    if !is_root() {
        return godwit_testkit::skipped!("only root can set up every layer of the jail");
    }
    // Without the jail all of it can be done, or nothing would be proven.
    for (options, came_of_it) in [(&[][..], "refused"), (&["--no-jail"], "done")] {
        let cluster = Cluster::of(2, options);
        let secret = cluster.at("secret");
        fs::write(&secret, "text").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let path = |path: &Path| path.to_str().unwrap().to_owned();
        let plans = [
            ("file", path(&secret)),
            ("ring", path(&secret)),
            ("socket", path(&cluster.lab.socket(0))),
            ("tcp", listener.local_addr().unwrap().to_string()),
            (
                "process",
                cluster.lab.daemon(0).unwrap().as_raw_nonzero().to_string(),
            ),
        ];
        cluster.try_all(&plans);
        cluster.done(&["vm", "create", "a", "--memory", "64M"]);
        let guests = cluster.guests(0).read_dir().unwrap();
        let (mut log, mut said) = (cluster.log(usize::from(guests.count() == 0)), String::new());
        cluster.done(&["vm", "migrate", "a"]);
        until("all was tried", || {
            log.read_to_string(&mut said).unwrap();
            said.contains("TRIED move process").then_some(())
        });
        for phase in ["start", "build", "run", "move"] {
            for (kind, what) in &plans {
                let tried = format!("TRIED {phase} {kind} {what}: {came_of_it}");
                assert!(said.contains(&tried), "{tried}:\n{said}");
            }
        }
    }
}

#[test]
fn a_guest_process_that_starts_a_program_dies_of_it_and_the_operator_is_told() {
    if !is_root() {
        return godwit_testkit::skipped!("only root can set up every layer of the jail");
    }
    let cluster = Cluster::of(1, &[]);
    cluster.try_all(&[("program", "/bin/true".into())]);
    let mut make = cluster.godwit();
    let made = make.args(["vm", "create", "b", "--memory", "64M"]).output();
    let made = made.unwrap();
    let said = String::from_utf8_lossy(&made.stderr);
    assert!(!made.status.success(), "{made:?}");
    assert!(said.contains("SIGSYS"), "{said}");
}
