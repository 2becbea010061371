//! The certificate of this client, if it has one. Those of nodes do not end.

use std::path::Path;
use std::time::Duration;

use godwit_peers::identity::ClientIdentity;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::finding::Finding;

/// How long before its end a certificate is told of.
const SOON: Duration = Duration::from_secs(7 * 86_400);
const SUBJECT: &str = "identity";
const FIX: &str = "godwit cluster client NAME    # run on a voter";

pub(crate) fn look(path: &Path) -> Finding {
    let at = path.display();
    let identity = match ClientIdentity::load(path) {
        Ok(identity) => identity,
        Err(error) => return Finding::error(SUBJECT, error.coded()),
    };
    if let Err(error) = identity.check() {
        let mut error = CodedError::from_error(ErrorCode::CertificateInvalid, &error);
        error.message = format!(
            "nodes will reject the certificate in {at}: {}",
            error.message
        );
        return Finding::error(SUBJECT, error).with_fix(FIX);
    }
    match identity.check_after(SOON) {
        Ok(()) => Finding::ok(SUBJECT, format!("the certificate in {at} is valid")),
        Err(_) => {
            let text = format!(
                "the certificate in {at} expires within {} days",
                SOON.as_secs() / 86_400
            );
            Finding::note(SUBJECT, text).with_fix(FIX)
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_peers::identity::Authority;

    use super::*;
    use crate::finding::State;

    #[test]
    fn a_certificate_that_ends_soon_is_a_note_and_one_that_has_ended_a_problem() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::generate().unwrap();
        let day = Duration::from_secs(86_400);
        for (name, lifetime, found) in [
            ("long", 30 * day, (State::Ok, None)),
            ("short", 2 * day, (State::Note, None)),
            ("over", Duration::ZERO, (State::Problem, Some(78))),
        ] {
            let path = dir.path().join(name);
            let issued = ClientIdentity::issue(&authority, name, lifetime).unwrap();
            issued.save(&path).unwrap();
            if lifetime.is_zero() {
                // Its last second may not be over.
                std::thread::sleep(Duration::from_millis(1100));
            }
            let finding = look(&path);
            assert_eq!((finding.state(), finding.code()), found, "{finding:?}");
        }
        assert_eq!(look(&dir.path().join("none")).state(), State::Problem);
    }
}
