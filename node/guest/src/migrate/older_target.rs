//! Explains why an older release rejects a VM. Its own error only names a record version.

use godwit_proto::codes::{CodedError, ErrorCode};

/// Replaces the error of a target that cannot read the spec of a VM with a multiqueue disk.
pub(super) fn explain_multiqueue(reasons: &mut [CodedError]) {
    // The text of released versions cannot change.
    let is_unreadable = |reason: &&mut CodedError| {
        reason.code() == ErrorCode::PeerProtocol
            && reason
                .message
                .starts_with("record GuestSpec (0x0002) has version")
    };
    for reason in reasons.iter_mut().filter(is_unreadable) {
        let text = "the target's version of godwit does not support multiqueue disks";
        *reason = CodedError::new(ErrorCode::DeviceIncompatible, text)
            .with_fix("upgrade the target, or restart the VM with --queues 1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreadable_spec_is_attributed_to_multiqueue_disks() {
        let texts = [
            "record GuestSpec (0x0002) has version 32769, newer than 3",
            "too many pages",
        ];
        let mut reasons = texts.map(|text| CodedError::new(ErrorCode::PeerProtocol, text));
        explain_multiqueue(&mut reasons);
        assert_eq!(reasons[0].code(), ErrorCode::DeviceIncompatible);
        assert_eq!(reasons[1].message, texts[1]);
    }
}
