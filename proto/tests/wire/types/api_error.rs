//! Tests of `api::error`.

use godwit_proto::api::Failure;
use godwit_proto::codes::{CodedError, ErrorCode};

#[test]
fn a_failure_comes_out_as_it_went_in() {
    let mut error = CodedError::new(ErrorCode::InUse, "pool a is used").with_fix("delete it");
    error.causes.push("volume b".into());
    let failure = Failure::from(&error);
    assert_eq!((failure.code, failure.name.as_str()), (66, "InUse"));
    assert_eq!(CodedError::from(failure), error);
}

#[test]
fn a_code_of_a_newer_build_is_told_on() {
    let failure = Failure {
        code: 200,
        name: "New".into(),
        message: "what".into(),
        causes: Vec::new(),
        fix: None,
    };
    assert_eq!(CodedError::from(failure).exit_code(), 200);
}
