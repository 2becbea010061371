//! Whether VMs can have a TPM.

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::tpm::{self, TpmError};

use super::finding::Finding;

pub(crate) const SUBJECT: &str = "tpm";

pub(crate) fn look() -> Vec<Finding> {
    vec![match tpm::self_test() {
        Ok(()) => Finding::ok(SUBJECT, "swtpm runs in its jail"),
        Err(TpmError::Missing) => Finding::note(SUBJECT, "VMs with a TPM cannot run on this host")
            .with_fix("install the swtpm package"),
        Err(error) => Finding::lack(SUBJECT, CodedError::from_error(ErrorCode::Other, &error))
            .with_fix(
                "check the version of swtpm, and the kernel log for AppArmor or SELinux denials",
            ),
    }]
}
