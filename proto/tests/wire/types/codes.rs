//! Tests of `codes`.

use godwit_proto::codes::{CodedError, ErrorCode};

#[test]
fn each_code_has_a_number_of_its_own_and_a_meaning() {
    for code in ErrorCode::ALL {
        assert_eq!(ErrorCode::from_number(code.exit_code()), Some(*code));
        assert!(!code.meaning().is_empty(), "{code:?}");
    }
    let meaning = ErrorCode::CpuIncompatible.meaning();
    assert_eq!(
        meaning,
        "The target lacks CPU features that the VM requires"
    );
}

#[test]
fn an_error_tells_message_causes_and_fix_in_one_line() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot open disk \"root\"")]
    struct Open(#[source] std::io::Error);

    let source = std::io::Error::from_raw_os_error(2);
    let error = CodedError::from_error(ErrorCode::Disk, &Open(source)).with_fix("check\nit");
    assert_eq!(
        error.to_string(),
        "cannot open disk \"root\": No such file or directory (os error 2) (check it)"
    );
    assert_eq!(error.exit_code(), 13);
}

#[test]
fn a_code_of_a_newer_build_keeps_its_number() {
    let error = CodedError::new(ErrorCode::Other, "new").with_number(200);
    assert_eq!(error.code(), ErrorCode::Other);
    assert_eq!(error.exit_code(), 200);
    let error = error.with_number(0);
    assert_eq!(error.exit_code(), 1);
}
