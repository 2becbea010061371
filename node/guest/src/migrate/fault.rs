//! Faults that users inject into a migration to test how their software handles them.
//!
//! They work only in a guest process that was started with `--chaos`, whether it has a guest or
//! waits for one.

use godwit_migration::fault::{Faults, Injection, PlanError, Side};
use godwit_proto::codes::{CodedError, ErrorCode};

/// The most faults that can be injected into one migration at one side.
const MAX_FAULTS: usize = 64;

/// Parses the faults in `texts`, which must all be for `side`.
///
/// # Errors
/// The first fault that is invalid, and why.
pub fn plan(texts: &[String], side: Side) -> Result<Faults, CodedError> {
    if texts.len() > MAX_FAULTS {
        let text = format!(
            "too many faults: {} specified, but at most {MAX_FAULTS} can be injected",
            texts.len()
        );
        return Err(CodedError::new(ErrorCode::Usage, text));
    }
    let injections = texts.iter().map(|text| one(text, side));
    Ok(Faults::new(injections.collect::<Result<_, _>>()?))
}

fn one(text: &str, side: Side) -> Result<Injection, CodedError> {
    let fix = match side {
        Side::Source => "`godwit migrate --help` lists steps and faults",
        Side::Target => "`godwit receive --help` lists steps and faults",
    };
    let injection: Injection = text.parse().map_err(|error: PlanError| {
        CodedError::from_error(ErrorCode::Usage, &error).with_fix(fix)
    })?;
    if injection.step.side() != side {
        let elsewhere = match side {
            Side::Source => "inject it with `godwit receive --inject`",
            Side::Target => "inject it with `godwit migrate --inject`",
        };
        let text = format!("{} is not a migration step on the {side}", injection.step);
        return Err(CodedError::new(ErrorCode::Usage, text).with_fix(elsewhere));
    }
    Ok(injection)
}

/// Logs the faults that were not injected, so that users do not believe that the migration had
/// them.
pub(super) fn report_missed(faults: &Faults) {
    for injection in faults.missed() {
        tracing::warn!(
            fault = %injection,
            "fault not injected: the migration did not reach that step"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_of_the_other_side_is_refused_with_the_place_for_it() {
        let texts = ["target:prepare=error".to_owned()];
        let error = plan(&texts, Side::Source).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Usage);
        assert!(error.to_string().contains("godwit receive"), "{error}");
        assert!(plan(&texts, Side::Target).is_ok());
        assert!(plan(&vec![texts[0].clone(); 65], Side::Target).is_err());
    }
}
