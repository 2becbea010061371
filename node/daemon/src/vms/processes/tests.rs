//! Tests of the list of VM processes.

use godwit_vmm::processor::ProcessorChoice;

use super::*;
use crate::storage::open_for_test;

fn open(dir: &Path) -> io::Result<Arc<Guests>> {
    let address = IpAddr::from([127, 0, 0, 1]);
    let node = NodeId::from_bytes([9; 16]);
    let program = GuestProgram {
        allows_tcp: false,
        chaos: false,
        path: "godwit".into(),
        processor: ProcessorChoice::Auto,
        jail: true,
    };
    let data = DataDir::open(dir).unwrap();
    let storage = Arc::new(open_for_test(&data, None));
    Guests::open(program, node, &data, address, storage, Arc::default())
}

#[test]
fn a_directory_names_its_guest_and_epoch() {
    let guest = GuestId::from_bytes([0xab; 16]);
    let key = ProcessKey(guest, Epoch::new(17));
    let path = Path::new("/x").join(key.name());
    assert_eq!(ProcessKey::parse(&path), Some(key));
    for wrong in ["", "x", "ab.1", ".1", "lost+found"] {
        assert_eq!(ProcessKey::parse(&Path::new("/x").join(wrong)), None);
    }
}

#[test]
fn a_target_is_ready_when_its_process_has_taken_a_proof_that_holds() {
    let dir = tempfile::tempdir().unwrap();
    let guests = open(dir.path()).unwrap();
    let (guest, epoch) = (GuestId::from_bytes([3; 16]), Epoch::new(4));
    let now = Duration::from_secs(100);
    let may = || guests.may_take_over(guest, epoch, now);
    assert!(may(), "there is no process to wait for");
    let doing = Doing::Receiving {
        migration: MigrationId::from_bytes([5; 16]),
        token: None,
    };
    let shared = Shared::new(found(guest, epoch, true, doing), Arc::default());
    let process = Process {
        dir: dir.path().into(),
        shared: shared.clone(),
        orders: orders::channel().unwrap().0,
    };
    guests.processes().insert(ProcessKey(guest, epoch), process);
    assert!(!may(), "it was told nothing yet");
    let later = now + Duration::from_secs(1);
    for (proved, ready) in [
        ((epoch, later), true),
        ((epoch, now), false),
        ((Epoch::new(3), later), false),
    ] {
        shared.known().proved = Some(proved);
        assert_eq!(may(), ready, "{proved:?}");
    }
    shared.known().found.doing = Doing::Running;
    assert!(may(), "it has the guest already");
}

#[test]
fn a_guest_that_was_revived_is_found_under_its_later_epoch_from_the_first_moment() {
    let dir = tempfile::tempdir().unwrap();
    let key = ProcessKey(GuestId::from_bytes([3; 16]), Epoch::new(4));
    let process = dir.path().join("guests").join(key.name());
    fs::create_dir_all(&process).unwrap();
    revived::write(&process, Epoch::new(6)).unwrap();
    let guests = open(dir.path()).unwrap();
    let mut adopted = guests.found().remove(0);
    assert_eq!(adopted.epoch, Epoch::new(6));
    // The previous daemon may have died before the process received that epoch.
    adopted.is_unread = true;
    assert!(!execute::takes_proof(&adopted, Epoch::new(6)));
    (adopted.is_unread, adopted.epoch) = (false, Epoch::new(4));
    assert!(!execute::takes_proof(&adopted, Epoch::new(6)));
    assert!(execute::takes_proof(&adopted, Epoch::new(4)));
    drop(guests);
    fs::write(process.join("epoch"), "six").unwrap();
    let refused = open(dir.path());
    let error = refused
        .err()
        .expect("an epoch that cannot be read is no epoch");
    assert!(error.to_string().contains(&key.name()), "{error}");
}
