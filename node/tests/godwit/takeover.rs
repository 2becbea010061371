//! A standby takes over while a client talks to its VM.

use std::sync::Arc;
use std::time::Duration;

use godwit_chaos::canary::Canaries;
use godwit_chaos::journal::Journal;
use godwit_chaos::observer::Observer;
use godwit_lab::processes::{Process, Role};
use godwit_lab::{Lab, Options};
use godwit_proto::api::{
    CreateGuest, CreateVolume, Failover, Guest, NewDisk, StandbyCondition, Volume,
};
use godwit_testkit::{Load, claim};
use rustix::process::Signal;

use crate::support::GODWIT;

const POLL: Duration = Duration::from_millis(100);

/// The primary is frozen and not killed: if overload has just cost it its standby, it can continue and get another.
#[test]
fn a_standby_continues_the_memory_and_disk_of_a_frozen_primary() {
    claim(Load::BUSY);
    let options = Options {
        fast_leases: false,
        ..Options::new(GODWIT, "takeover", &["a", "b"])
    };
    let mut lab = Lab::new(options).unwrap();
    lab.form().unwrap();
    let journal = Arc::new(Journal::new(false));
    let canaries = Canaries::new(journal.clone());
    let _observer = Observer::start(lab.data_dirs(), canaries.clone());
    let (api, id) = (lab.api(0), create(&lab));
    let mut frozen = Vec::new();
    let signal = |all: &[Process], signal| all.iter().for_each(|one| one.signal(signal));
    let mut frozen_with = None;
    let taken_over = lab.until("a standby has taken over and replies", |lab| {
        lab.sleep(POLL)?;
        let (vm, replies) = (api.show::<Guest>(&id).wait()?, canaries.replies(&id));
        let standby = vm.standby.unwrap();
        // A takeover after a false suspicion is as good.
        if standby.takeovers > 0 && replies.count > 0 && !replies.has_booted {
            return Ok(Some(replies));
        }
        let is_ready = standby.state == StandbyCondition::Armed
            && replies.count >= 5
            && vm.epoch == Some(replies.epoch);
        if frozen_with.is_none() && is_ready {
            frozen = lab.processes(usize::from(vm.node.unwrap().name == "b"));
            frozen.retain(|process| process.role == Role::Vm);
            signal(&frozen, Signal::STOP);
            frozen_with = Some(standby);
        } else if frozen_with.take_if(|armed| *armed != standby).is_some() {
            signal(&std::mem::take(&mut frozen), Signal::CONT);
        }
        Ok(None)
    });
    signal(&frozen, Signal::CONT);
    let wanted = taken_over.unwrap().count + 5;
    let more = lab.until("the VM keeps replying", |_| {
        Ok((canaries.replies(&id).count >= wanted).then_some(()))
    });
    assert_eq!(journal.violations(), []);
    more.unwrap();
}

/// Returns the ID of a new VM with a standby.
fn create(lab: &Lab) -> String {
    let volume = CreateVolume {
        node: Some("a".into()),
        replicas: Some(2),
        ..CreateVolume::new("db", "default", 1 << 20)
    };
    let mut vm = CreateGuest {
        disks: vec![NewDisk::new("db")],
        memory_bytes: 32 << 20,
        failover: Failover::Restart { priority: 0 },
        standby: true,
        ..CreateGuest::new("db")
    };
    vm.boot.cmdline = Some("ledger".into());
    let api = lab.api(0);
    let created = lab.until("the VM is created", |_| {
        if api.show::<Volume>("db").wait().is_err() {
            api.create(&volume).wait()?;
        }
        Ok(Some(match api.show::<Guest>("db").wait() {
            Ok(found) => found.id,
            Err(_) => api.create(&vm).wait()?.id,
        }))
    });
    created.unwrap()
}
