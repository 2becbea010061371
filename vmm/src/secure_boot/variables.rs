//! The Secure Boot keys in a variable store (edk2, `MdeModulePkg/Include/Guid/VariableFormat.h`), which a guest has written.

use godwit_ovmf::guid;

use super::SecureBootError;
use crate::devices::firmware::empty_variable_store;

/// Where the variables are in the flash.
pub(super) const START: usize = 100;
pub(super) const END: usize = 256 << 10;
const ERASED: u8 = 0xff;

/// `AUTHENTICATED_VARIABLE_HEADER`, which the name and the data follow.
const HEADER_BYTES: usize = 60;
const MAGIC: [u8; 2] = [0xaa, 0x55];
const STATE: usize = 2;
const ATTRIBUTES: usize = 4;
const NAME_SIZE: usize = 36;
const DATA_SIZE: usize = 40;
const VENDOR: usize = 44;
/// States. A variable that is being replaced counts until its successor is complete.
const ADDED: u8 = 0x3f;
const BEING_REPLACED: u8 = 0x3e;

/// A vendor and a name (UEFI 2.10, 3.3 and 32.6.1).
pub(super) type Name = ([u8; 16], &'static str);
const GLOBAL: [u8; 16] = guid(0x8be4_df61_93ca_11d2_aa0d_00e0_9803_2b8c);
const IMAGE_SECURITY: [u8; 16] = guid(0xd719_b2cb_3d3a_4596_a3bc_dad0_0e67_656f);
pub(super) const PK: Name = (GLOBAL, "PK");
pub(super) const KEK: Name = (GLOBAL, "KEK");
pub(super) const DB: Name = (IMAGE_SECURITY, "db");
pub(super) const DBX: Name = (IMAGE_SECURITY, "dbx");
/// The switch in the firmware setup. Without it, a platform key enables Secure Boot.
pub(super) const ENABLE: Name = (
    guid(0xf0a3_0bc7_af08_4556_99c4_0010_09c9_3a44),
    "SecureBootEnable",
);

/// The offset in the flash `content` and the keys from the `template` that must be written there; `None` if Secure Boot is on.
pub(super) fn missing_keys(
    content: &[u8],
    template: impl FnOnce() -> Result<Vec<u8>, SecureBootError>,
) -> Result<Option<(usize, Vec<u8>)>, SecureBootError> {
    let reject = SecureBootError::Variables;
    let store = Store::parse(content).ok_or(reject("are damaged"))?;
    if store.find(ENABLE).is_some_and(|switch| switch.data != [1]) {
        return Err(reject("disable it"));
    }
    if store.find(PK).is_some() {
        return Ok(None);
    }
    if store.find(KEK).or(store.find(DB)).is_some() {
        return Err(reject("have keys but no platform key"));
    }
    let template = template()?;
    let template = Store::parse(&template).ok_or(SecureBootError::NoKeys)?;
    let mut keys = Vec::new();
    for name in [DBX, DB, KEK, PK] {
        match (store.find(name), template.find(name)) {
            (None, Some(key)) => keys.extend(key.record),
            (None, None) if name != DBX => return Err(SecureBootError::NoKeys),
            _ => {}
        }
    }
    let free = &content[store.end..END];
    if free.len() < keys.len() || free[..keys.len()].iter().any(|&byte| byte != ERASED) {
        return Err(reject("have no space for keys"));
    }
    Ok(Some((store.end, keys)))
}

struct Store<'a> {
    variables: Vec<Variable<'a>>,
    /// Where the free space begins.
    end: usize,
}

struct Variable<'a> {
    /// With the header and the padding.
    record: &'a [u8],
    name: &'a [u8],
    data: &'a [u8],
}

impl<'a> Store<'a> {
    fn parse(content: &'a [u8]) -> Option<Self> {
        let content = content.get(..END)?;
        // OVMF erases a store with a wrong header.
        if content[..START] != empty_variable_store()[..START] {
            return None;
        }
        let (mut variables, mut end) = (Vec::new(), START);
        while content[end..].starts_with(&MAGIC) {
            let variable = Variable::parse(&content[end..])?;
            end += variable.record.len();
            variables.push(variable);
        }
        Some(Self { variables, end })
    }

    fn find(&self, (vendor, name): Name) -> Option<&Variable<'a>> {
        let name: Vec<u8> = name.bytes().chain([0]).flat_map(|byte| [byte, 0]).collect();
        let all = self.variables.iter();
        let mut named =
            all.filter(|found| found.name == name && found.record[VENDOR..HEADER_BYTES] == vendor);
        let added = named.clone().find(|found| found.record[STATE] == ADDED);
        added.or_else(|| named.rfind(|found| found.record[STATE] == BEING_REPLACED))
    }
}

impl<'a> Variable<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let word = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let fields = [word(NAME_SIZE)?, word(DATA_SIZE)?, word(ATTRIBUTES)?];
        // Nothing follows a header that a power cut has left incomplete.
        let is_incomplete = bytes[STATE] == ERASED || fields.contains(&u32::MAX);
        let [name, data, _] = fields.map(|size| if is_incomplete { 0 } else { size as usize });
        let record = bytes.get(..(HEADER_BYTES + name + data).next_multiple_of(4))?;
        let (name, rest) = record[HEADER_BYTES..].split_at(name);
        Some(Self {
            record,
            name,
            data: &rest[..data],
        })
    }
}
