//! Tests of the system call filters of a guest process: guests work, and forbidden calls fail.
//!
//! Filters cannot be removed, so each trial runs in a process of its own: this program, started again for a single
//! test.

#![allow(clippy::unwrap_used)] // clippy does not recognise helpers of tests as tests

#[path = "vmm/support/mod.rs"]
mod support;

use std::fmt::Debug;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::guest::{DiskSpec, GuestSpec};
use godwit_vmm::guest::{Guest, GuestEvent};
use godwit_vmm::jail::calls::{Part, confine_process, confine_thread, make_ring};
use godwit_vmm::processor::{Hypervisor, Processor, ProcessorChoice};
use io_uring::IoUring;
use rustix::mount::UnmountFlags;
use rustix::net::{AddressFamily, SocketType};
use rustix::system::uname;
use rustix::thread::move_into_link_name_space;
use support::{PATIENCE, Running, on, spec};

/// The environment variable with the number of the trial that a process is for.
const TRIAL: &str = "GODWIT_TEST_TRIAL";
/// The exit code of a successful trial.
const WELL: i32 = 42;

/// Runs each trial of the test `name` in a process of its own, which is confined first; returns their exit statuses.
fn confined(name: &str, processor: Processor, trials: &[&dyn Fn()]) -> Vec<ExitStatus> {
    alone(name, trials.len(), |number| {
        confine_process(processor, false).unwrap();
        trials[number]();
    })
}

/// Runs `trial` with each number below `count` in a process of its own.
fn alone(name: &str, count: usize, trial: impl Fn(usize)) -> Vec<ExitStatus> {
    if let Ok(number) = std::env::var(TRIAL) {
        trial(number.parse().unwrap());
        std::process::exit(WELL);
    }
    let started = (0..count).map(|number| {
        Command::new(std::env::current_exe().unwrap())
            .args([name, "--exact", "--nocapture", "--include-ignored"])
            .env(TRIAL, number.to_string())
            .spawn()
            .unwrap()
    });
    let started: Vec<_> = started.collect();
    started.into_iter().map(end).collect()
}

fn end(mut process: Child) -> ExitStatus {
    let deadline = Instant::now() + 2 * PATIENCE;
    while Instant::now() < deadline {
        if let Some(status) = process.try_wait().unwrap() {
            return status;
        }
        thread::sleep(Duration::from_millis(5));
    }
    process.kill().unwrap();
    process.wait().unwrap()
}

fn here() -> Processor {
    Hypervisor::open(ProcessorChoice::Auto).unwrap().processor()
}

#[track_caller]
fn assert_absent<T>(result: Result<T, impl Into<io::Error>>) {
    let error = result.err().expect("it is refused").into();
    assert_eq!(error.raw_os_error(), Some(libc::ENOSYS), "{error}");
}

#[test]
fn a_guest_lives_its_whole_life() {
    let ended = confined("a_guest_lives_its_whole_life", here(), &[&live]);
    assert_eq!(ended[0].code(), Some(WELL));
}

/// The whole life of a guest with a disk: start, resets, snapshots and end.
fn live() {
    let place = tempfile::tempdir().unwrap();
    let disk = place.path().join("disk.raw");
    File::create(&disk).unwrap().set_len(16 << 20).unwrap();
    let spec = GuestSpec {
        vcpus: 2,
        rng: true,
        disks: vec![DiskSpec::new("vda", disk.to_str().unwrap())],
        ..spec("heartbeat=20 every=50 check=1M blk=0,size:1M,flush:20 regs")
    };
    let mut guest = Running::start(&spec);
    for _ in 0..2 {
        assert_eq!(guest.report("check id=", "wrong"), 0);
        assert_eq!(guest.report("blk ", "errors"), 0);
        guest.guest.reset().unwrap();
        guest.line("godwit-payload ");
    }
    for lazy in [false, true] {
        guest.guest.pause().unwrap();
        guest = guest.through_snapshot(&place.path().join(format!("lazy-{lazy}")), lazy);
        assert_eq!(guest.report("blk ", "errors"), 0);
    }
    drop(guest);
    let guest = Running::start(&support::spec("for=20 end=poweroff"));
    assert_eq!(guest.event(), GuestEvent::PowerOff);
}

#[test]
fn who_does_what_no_guest_process_does_is_killed() {
    // These calls would have no effect even if they were allowed.
    let attempts: [&dyn Fn(); 8] = [
        &|| survived(&Command::new("true").exec()),
        &|| survived(&rustix::process::chroot("/")),
        &|| survived(&move_into_link_name_space(no_file().as_fd(), None)),
        &|| survived(&rustix::mount::unmount("", UnmountFlags::empty())),
        &|| survived(&rustix::thread::set_thread_uid(rustix::process::getuid())),
        &|| survived(&rustix::thread::set_thread_groups(&[])),
        &|| survived(&rustix::system::finit_module(no_file(), c"", 0)),
        &|| survived(&rustix::system::sethostname(uname().nodename().to_bytes())),
    ];
    let name = "who_does_what_no_guest_process_does_is_killed";
    for (number, status) in confined(name, Processor::Kvm, &attempts).iter().enumerate() {
        assert_eq!(status.signal(), Some(libc::SIGSYS), "{number}: {status}");
    }
}

fn survived(answer: &dyn Debug) {
    eprintln!("the kernel answered {answer:?}");
}

fn no_file() -> File {
    File::open("/dev/null").unwrap()
}

#[test]
fn what_guests_do_not_need_is_not_there_and_the_rest_is() {
    let name = "what_guests_do_not_need_is_not_there_and_the_rest_is";
    let ended = confined(name, Processor::Kvm, &[&look_around]);
    assert_eq!(ended[0].code(), Some(WELL));
}

#[test]
fn tcp_can_be_allowed() {
    let ended = alone("tcp_can_be_allowed", 1, |_| {
        confine_process(Processor::Kvm, true).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    });
    assert_eq!(ended[0].code(), Some(WELL));
}

fn look_around() {
    assert_absent(Command::new("true").spawn());
    assert_absent(TcpListener::bind("127.0.0.1:0"));
    for family in [AddressFamily::NETLINK, AddressFamily::INET] {
        assert_absent(rustix::net::socket(family, SocketType::RAW, None));
    }
    assert_absent(IoUring::new(4));
    make_ring(4).unwrap();
    UdpSocket::bind("127.0.0.1:0").unwrap();
    UnixStream::pair().unwrap();
    let software = on(ProcessorChoice::Software);
    let error = Guest::build(&spec(""), software).err().unwrap();
    assert!(format!("{error:?}").contains("executable"), "{error:?}");
}

#[test]
fn what_a_guest_talks_to_opens_nothing() {
    let name = "what_a_guest_talks_to_opens_nothing";
    let of_vcpu = || look_around_in(Part::Vcpu);
    let of_device = || look_around_in(Part::Device);
    let ended = confined(name, Processor::Software, &[&of_vcpu, &of_device]);
    for status in ended {
        assert_eq!(status.code(), Some(WELL));
    }
}

fn look_around_in(part: Part) {
    let look = move || {
        let (mut near, mut far) = UnixStream::pair().unwrap();
        confine_thread(part);
        assert_absent(UnixStream::pair());
        assert_absent(UdpSocket::bind("127.0.0.1:0"));
        assert_absent(File::open("/dev/null"));
        near.write_all(b"x").unwrap();
        far.read_exact(&mut [0]).unwrap();
        thread::sleep(Duration::from_millis(1));
        match part {
            // A vCPU thread starts the threads of devices.
            Part::Vcpu => thread::spawn(|| assert_absent(File::open("/dev/null")))
                .join()
                .unwrap(),
            Part::Device => assert_absent(thread::Builder::new().spawn(|| ()).map(drop)),
        }
    };
    thread::spawn(look).join().unwrap();
}
