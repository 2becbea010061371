use godwit_testkit::skipped;
use xxhash_rust::xxh3::xxh3_64;

use super::variables::{DB, DBX, ENABLE, END, KEK, Name, PK, START, missing_keys};
use super::*;

const LIVE: u8 = 0x3f;
const DELETED: u8 = 0x3c;
const KEYS: [(Name, u8, u8); 4] = [(DBX, LIVE, 1), (DB, LIVE, 2), (KEK, LIVE, 3), (PK, LIVE, 4)];

/// A store with variables that have a state and one byte of data.
fn store(variables: &[(Name, u8, u8)]) -> Vec<u8> {
    let (mut content, mut at) = (empty_variable_store(), START);
    for &((vendor, name), state, data) in variables {
        let name = name.encode_utf16().chain([0]);
        let name = Vec::from_iter(name.flat_map(u16::to_le_bytes));
        let record = [
            &[0xaa, 0x55, state][..],
            &[0; 33],
            &[name.len() as u8, 0, 0, 0, 1, 0, 0, 0],
            &vendor,
            &name,
            &[data],
        ]
        .concat();
        content[at..][..record.len()].copy_from_slice(&record);
        at += record.len().next_multiple_of(4);
    }
    content
}

fn enrolled(mut content: Vec<u8>) -> Result<Vec<u8>, SecureBootError> {
    if let Some((offset, keys)) = missing_keys(&content, || Ok(store(&KEYS)))? {
        let place = &mut content[offset..END][..keys.len()];
        assert!(
            place.iter().all(|&byte| byte == 0xff),
            "data is overwritten"
        );
        place.copy_from_slice(&keys);
    }
    Ok(content)
}

#[test]
fn keys_are_added_only_to_variables_without_keys() {
    let old = [(([7; 16], "PK"), LIVE, 9), (PK, DELETED, 9), (DBX, LIVE, 9)];
    assert!(enrolled(store(&old)).unwrap() == store(&[&old, &KEYS[1..]].concat()));
    let own = store(&[(PK, 0x3e, 9), (ENABLE, 0x3e, 0), (ENABLE, LIVE, 1)]);
    assert!(enrolled(own.clone()).unwrap() == own);
    assert_eq!(
        missing_keys(&store(&[]), || Ok(store(&KEYS[..3]))),
        Err(SecureBootError::NoKeys)
    );
}

#[test]
fn variables_that_would_not_enforce_secure_boot_are_rejected() {
    let (mut damaged, mut full) = (store(&KEYS), store(&[]));
    (damaged[50], full[START + 80]) = (0, 0);
    for (content, why) in [
        (
            store(&[(PK, LIVE, 1), (ENABLE, DELETED, 1), (ENABLE, LIVE, 0)]),
            "disable it",
        ),
        (store(&KEYS[..3]), "have keys but no platform key"),
        (damaged, "are damaged"),
        (full, "have no space for keys"),
    ] {
        assert_eq!(
            enrolled(content).err(),
            Some(SecureBootError::Variables(why))
        );
    }
}

#[test]
fn mutated_variables_are_rejected_or_end_up_with_keys() {
    for offset in START..START + 220 {
        let mut content = store(&[(DB, DELETED, 1), (DBX, LIVE, 1), (PK, LIVE, 1)]);
        content[offset] = xxh3_64(&offset.to_le_bytes()) as u8;
        if let Ok(content) = enrolled(content) {
            assert_eq!(
                missing_keys(&content, || Err(SecureBootError::NoKeys)),
                Ok(None)
            );
        }
    }
}

#[test]
fn firmware_that_would_not_enforce_secure_boot_is_rejected() {
    let rejected = |why| Err(SecureBootError::Firmware(why));
    assert_eq!(check_code(&[0; 16]), rejected("it is not a 4 MiB build"));
    match std::fs::read("/usr/share/OVMF/OVMF_CODE_4M.secboot.fd") {
        Ok(code) => assert_eq!(check_code(&code), rejected("it needs SMM")),
        Err(error) => {
            skipped!("no OVMF for SMM: {error}");
        }
    }
}
