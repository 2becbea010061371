use std::fs;
use std::process::Command;
use std::time::Duration;

use data_encoding::HEXLOWER;
use godwit_proto::state::tpm::CrbPhase;
use godwit_testkit::until;

use super::*;
use crate::devices::state_disk::testing::open;
use crate::jail::helper::{self, Isolation};

/// Commands without their size (TPM 2.0 Library, part 3). `PW` is an empty password.
const STARTUP: &str = "8001 00000144 0000";
const DEFINE: &str = "8002 0000012a 40000001 PW 0000 000e 01000001 000b 00020002 0000 0004";
const WRITE: &str = "8002 00000137 40000001 01000001 PW 0004 6b657921 0000";
const READ: &str = "8002 0000014e 40000001 01000001 PW 0004 0000";
const EXTEND: &str = "8002 0000013c 00000007 PW 0001 55";
const READ_PCR: &str = "8001 0000017e 00000001 000b 03 800000";

/// Numbers below a limit.
pub(super) fn random(seed: u64) -> impl FnMut(usize) -> usize {
    let mut count = seed << 32;
    move |limit| {
        count += 1;
        xxhash_rust::xxh3::xxh3_64(&count.to_le_bytes()) as usize % limit
    }
}

/// `None` skips the test.
fn empty_disk() -> Option<tempfile::TempPath> {
    if !is_available() {
        godwit_testkit::say_skipped("swtpm is not installed");
        return None;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    Some(file.into_temp_path())
}

fn on(path: &Path) -> Result<Tpm, TpmError> {
    let tpm = Tpm::new(Some((open(path), path)), &OpenedFiles::default())?;
    tpm.load()?;
    tpm.resume();
    Ok(tpm)
}

fn restored(state: TpmState) -> Result<Tpm, TpmError> {
    let tpm = Tpm::new(None, &OpenedFiles::default())?;
    tpm.restore(state)?;
    tpm.resume();
    Ok(tpm)
}

fn encode(command: &str) -> Vec<u8> {
    let hex = command
        .replace("PW", "00000009 40000009 0000 00 0000")
        .replace(' ', "");
    let bytes = HEXLOWER.decode(hex.as_bytes()).unwrap();
    let size = bytes.len() as u32 + 4;
    [&bytes[..2], &size.to_be_bytes(), &bytes[2..]].concat()
}

fn submit(tpm: &Tpm, command: &[u8]) {
    let registers = tpm.registers();
    registers.write(crb::LOC_CTRL, &[1]);
    registers.write(crb::CTRL_REQ, &[1]);
    registers.write(crb::BUFFER, command);
    registers.write(crb::CTRL_START, &[1]);
}

fn peek<const N: usize>(tpm: &Tpm, offset: u64) -> [u8; N] {
    let mut data = [0; N];
    tpm.registers().read(offset, &mut data);
    data
}

fn response_code(tpm: &Tpm) -> u32 {
    until("the command ends", || peek(tpm, crb::CTRL_START) == [0]);
    u32::from_be_bytes(peek(tpm, crb::BUFFER + 6))
}

/// Returns the start of the last response.
fn run(tpm: &Tpm, commands: &[&str]) -> [u8; 64] {
    for command in commands {
        submit(tpm, &encode(command));
        assert_eq!(response_code(tpm), 0, "{command}");
    }
    peek(tpm, crb::BUFFER)
}

fn has_key(bytes: &[u8]) -> bool {
    bytes.windows(4).any(|window| window == b"key!")
}

#[test]
fn a_tpm_response_waits_until_the_state_is_on_the_disk() {
    let Some(path) = empty_disk() else { return };
    let tpm = on(&path).unwrap();
    run(&tpm, &[STARTUP, DEFINE]);
    let fence = tpm.shared.disk.as_ref().unwrap().0.fence.clone();
    let before = fs::read(&path).unwrap();
    fence.set(Some(Duration::ZERO));
    submit(&tpm, &encode(WRITE));
    until("the VM stalls", || fence.is_stalled());
    assert_eq!(
        (peek(&tpm, crb::CTRL_START), peek(&tpm, crb::BUFFER)),
        ([1], [0; 10])
    );
    tpm.pause();
    assert!(fs::read(&path).unwrap() == before);
    let target = restored(tpm.save()).unwrap();
    assert_eq!(response_code(&target), 0);
    assert!(has_key(&run(&target, &[READ])));

    fence.set(None);
    tpm.resume();
    assert_eq!(response_code(&tpm), 0);
    assert!(!fence.is_stalled());
    let copy = empty_disk().unwrap();
    fs::copy(&path, &copy).unwrap();
    assert!(has_key(&run(&on(&copy).unwrap(), &[STARTUP, READ])));
}

#[test]
fn a_saved_tpm_command_takes_effect_once_and_a_reset_clears_only_the_pcrs() {
    let Some(path) = empty_disk() else { return };
    let source = on(&path).unwrap();
    let initial = run(&source, &[STARTUP, DEFINE, WRITE, READ_PCR]);
    let sha1 = run(&source, &[&READ_PCR.replace("000b", "0004")]);
    assert_eq!((initial[27], sha1[27]), (1, 0), "digests in each bank");
    run(&source, &[EXTEND]);
    source.pause();
    submit(&source, &encode(EXTEND));
    assert_eq!(source.save().crb.phase, CrbPhase::Executing);
    let target = restored(source.save()).unwrap();
    source.resume();
    assert_eq!((response_code(&source), response_code(&target)), (0, 0));
    let extended = run(&target, &[READ_PCR]);
    assert_eq!(extended, run(&source, &[READ_PCR]));
    assert_ne!(extended, initial);
    target.pause();
    target.reset().unwrap();
    target.resume();
    assert_eq!(run(&target, &[STARTUP, READ_PCR]), initial);
    assert!(has_key(&run(&target, &[READ])));
}

#[test]
fn a_killed_swtpm_is_reported_and_loses_nothing() {
    let Some(path) = empty_disk() else { return };
    let tpm = on(&path).unwrap();
    let pcr = run(&tpm, &[STARTUP, EXTEND, READ_PCR]);
    assert_eq!(tpm.counters(), None);
    let mut process = locked(&tpm.shared.swtpm);
    process.child.as_mut().unwrap().kill().unwrap();
    drop(process);
    submit(&tpm, &encode(EXTEND));
    assert_eq!(response_code(&tpm), crb::RC_FAILURE);
    assert_eq!(tpm.counters().unwrap(), [(DeviceStats::TPM_FAILED, 1)]);
    tpm.pause();
    assert!(matches!(tpm.reset(), Err(TpmError::Failed)));
    assert_eq!(run(&restored(tpm.save()).unwrap(), &[READ_PCR]), pcr);
}

#[test]
fn files_of_swtpm_are_imported_and_damaged_ones_are_left_alone() {
    let Some(path) = empty_disk() else { return };
    // This variant has Proxmox's format in its memfd.
    let (child, sockets) = swtpm::spawn_with(Isolation::FiltersOnly).unwrap();
    let descriptors = format!("/proc/{}/fd", child.id());
    let swtpm = Swtpm::new(Some(child), sockets).unwrap();
    swtpm.start(None, None).unwrap();
    for command in [STARTUP, DEFINE, WRITE] {
        swtpm.execute(&encode(command)).unwrap();
        swtpm.state().unwrap();
    }
    let mut descriptors = fs::read_dir(descriptors)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let linear = fs::read(descriptors.find(|fd| fd.is_file()).unwrap()).unwrap();
    let permall =
        linear[u32::from_le_bytes(*linear[12..].first_chunk().unwrap()) as usize..].to_vec();
    let load = |mut file: Vec<u8>| {
        file.resize(store::BYTES, 0);
        fs::write(&path, &file).unwrap();
        on(&path).inspect_err(|_| assert!(fs::read(&path).unwrap() == file))
    };
    let (cut, shifted) = (permall[..100].to_vec(), permall[1..].to_vec());
    assert!(matches!(load(cut), Err(TpmError::Load(_))));
    assert!(matches!(load(shifted), Err(TpmError::Damaged(_))));
    for file in [linear, permall] {
        assert!(is_importable(&file));
        assert!(has_key(&run(&load(file).unwrap(), &[STARTUP, READ])));
        assert!(!is_importable(&fs::read(&path).unwrap()));
    }
    fs::write(&path, [0; 4096]).unwrap();
    assert!(matches!(on(&path), Err(TpmError::Small(_))));
}

#[test]
fn swtpm_exits_when_its_sockets_are_closed() {
    let Some(_) = empty_disk() else { return };
    let (mut child, sockets) = swtpm::spawn_with(Isolation::FiltersOnly).unwrap();
    let swtpm = Swtpm::new(None, sockets).unwrap();
    swtpm.start(None, None).unwrap();
    drop(swtpm);
    until("the process exits", || child.try_wait().unwrap().is_some());
}

#[test]
fn a_helper_cannot_start_processes() {
    let succeeds = |script| {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", script])
            .stderr(std::process::Stdio::null());
        let mut child = helper::spawn(shell, &[], Isolation::FiltersOnly).unwrap();
        child.wait().unwrap().success()
    };
    assert!(succeeds("true && true"));
    assert!(!succeeds("(true) && true"));
}

#[test]
fn random_accesses_commands_and_saved_states_do_no_harm() {
    let Some(path) = empty_disk() else { return };
    let (tpm, mut next) = (on(&path).unwrap(), random(1));
    let pcr = run(&tpm, &[STARTUP, EXTEND, READ_PCR]);
    for (command, code) in [
        ([0, 0, 0, 8, 4, 0], crb::RC_BAD_TAG),
        ([0x80, 1, 0, 0, 0x10, 0], crb::RC_COMMAND_SIZE),
    ] {
        submit(&tpm, &command);
        assert_eq!(response_code(&tpm), code);
    }
    for _ in 0..200 {
        for limit in [0x90, 0x1000].repeat(20) {
            let mut data: Vec<_> = (0..1 << next(4)).map(|_| next(256) as u8).collect();
            tpm.registers().write(next(limit) as u64, &data);
            tpm.registers().read(next(limit) as u64, &mut data);
        }
        response_code(&tpm);
        let mut command = encode(READ_PCR);
        command[next(20)] = next(256) as u8;
        submit(&tpm, &command);
        assert_ne!(response_code(&tpm), crb::RC_FAILURE);
    }
    assert_eq!(run(&tpm, &[READ_PCR]), pcr);
    for round in 0..12 {
        let mut state = tpm.save();
        let part = match round % 3 {
            0 => &mut state.crb.buffer,
            1 => &mut state.permanent,
            _ => &mut state.volatile,
        };
        part.truncate(if round < 3 { 0 } else { next(part.len()) });
        let found = restored(state).ok().map(|tpm| run(&tpm, &[READ_PCR]));
        assert_eq!(found, (round % 3 == 0).then_some(pcr), "{round}");
    }
}
