//! The time of day, on which tokens and certificates depend.

use std::io;

use godwit_system::kernel_clock;

use super::finding::Finding;

pub(crate) fn look() -> Vec<Finding> {
    vec![clock(kernel_clock::is_synchronised())]
}

fn clock(is_synchronised: io::Result<bool>) -> Finding {
    match is_synchronised {
        Ok(true) => Finding::ok("clock", "synchronized"),
        Ok(false) => {
            let text =
                "not synchronized: tokens and certificates may be rejected if the clock is wrong";
            Finding::note("clock", text)
                .with_fix("sudo timedatectl set-ntp true    # or install chrony")
        }
        Err(error) => Finding::note(
            "clock",
            format!("cannot read the synchronization status: {error}"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    #[test]
    fn a_clock_that_nothing_sets_is_a_note() {
        assert_eq!(clock(Ok(true)).state(), State::Ok);
        assert_eq!(clock(Ok(false)).state(), State::Note);
        let refused = io::ErrorKind::PermissionDenied.into();
        assert_eq!(clock(Err(refused)).state(), State::Note);
    }
}
