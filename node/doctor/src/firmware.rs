//! Whether VMs can boot with firmware, which the package only recommends.

use godwit_proto::firmware::Firmware;
use godwit_system::firmware::{installed, installed_bios};

use super::finding::Finding;

pub(crate) const SUBJECT: &str = "firmware";

pub(crate) fn check() -> [Finding; 2] {
    let kinds = [
        ("UEFI", installed(), Firmware::PACKAGE),
        ("BIOS", installed_bios(), Firmware::BIOS_PACKAGE),
    ];
    kinds.map(|(kind, found, package)| match found {
        Ok(path) => Finding::ok(SUBJECT, format!("{kind}: {}", path.display())),
        Err(_) => Finding::note(SUBJECT, format!("VMs cannot boot with {kind} on this host"))
            .with_fix(format!("install {package}")),
    })
}
