//! What a check has found.

use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum State {
    /// It is as it should be.
    Ok,
    /// Godwit works, but slower, or without a part.
    Note,
    /// Something fails, or will.
    Problem,
}

/// What a check has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    state: State,
    /// What was looked at.
    subject: &'static str,
    text: String,
    /// What to do about it, a command where there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
    /// The code with which commands fail because of a problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u8>,
}

impl Finding {
    fn new(state: State, subject: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        Self {
            state,
            subject,
            text,
            fix: None,
            code: None,
        }
    }

    /// Something that is as it should be.
    pub fn ok(subject: &'static str, text: impl Into<String>) -> Self {
        Self::new(State::Ok, subject, text)
    }

    pub(crate) fn note(subject: &'static str, text: impl Into<String>) -> Self {
        Self::new(State::Note, subject, text)
    }

    pub(crate) fn problem(subject: &'static str, code: ErrorCode, text: impl Into<String>) -> Self {
        let code = Some(code.exit_code());
        Self {
            code,
            ..Self::new(State::Problem, subject, text)
        }
    }

    /// An error of another part of the program, as a problem.
    #[must_use]
    pub fn error(subject: &'static str, mut error: CodedError) -> Self {
        let (code, fix) = (error.exit_code(), error.fix.take());
        Self {
            fix,
            code: Some(code),
            ..Self::new(State::Problem, subject, error.to_string())
        }
    }

    /// The same, where Godwit works without that part.
    pub(crate) fn lack(subject: &'static str, error: CodedError) -> Self {
        Self {
            state: State::Note,
            code: None,
            ..Self::error(subject, error)
        }
    }

    pub(crate) fn with_fix(self, fix: impl Into<String>) -> Self {
        let fix = Some(fix.into());
        Self { fix, ..self }
    }

    #[cfg(test)]
    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// The exit code for a problem.
    #[must_use]
    pub fn code(&self) -> Option<u8> {
        self.code
    }
}

/// The findings as lines for people, with each fix below what it is for.
#[must_use]
pub fn lines(findings: &[Finding]) -> String {
    let width = findings.iter().map(|one| one.subject.len()).max();
    let width = width.unwrap_or(0);
    let clean = |text: &str| text.replace(char::is_control, " ");
    let mut lines = String::new();
    for one in findings {
        let state = match one.state {
            State::Ok => "ok",
            State::Note => "note",
            State::Problem => "problem",
        };
        let subject = one.subject;
        lines += &format!("{state:<7}  {subject:<width$}  {}\n", clean(&one.text));
        if let Some(fix) = &one.fix {
            let indent = " ".repeat(width + 11);
            lines += &format!("{indent}fix: {}\n", clean(fix));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn findings_are_lines_with_their_fixes_and_documents_with_codes() {
        let error = CodedError::new(ErrorCode::Tap, "no \u{1b}[2Jtun").with_fix("modprobe tun");
        let findings = [
            Finding::ok("clock", "right"),
            Finding::lack("network", error.clone()),
            Finding::error("tun", error),
        ];
        let wanted = "ok       clock    right\n\
                      note     network  no  [2Jtun\n                  fix: modprobe tun\n\
                      problem  tun      no  [2Jtun\n                  fix: modprobe tun\n";
        assert_eq!(lines(&findings), wanted);
        assert_eq!((findings[1].code(), findings[2].code()), (None, Some(14)));
        let document = serde_json::to_value(&findings[0]).unwrap();
        assert_eq!(
            document,
            json!({"state": "ok", "subject": "clock", "text": "right"})
        );
    }
}
