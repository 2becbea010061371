//! The report as JUnit XML, for CI systems: one test case per check.

use super::{Report, escape};

const SKIPPED: &str = "<skipped/>";

impl Report {
    /// The report as JUnit XML.
    #[must_use]
    pub fn junit(&self) -> String {
        let tagged = |tag: &str, message: &str| format!("<{tag} message=\"{}\"/>", escape(message));
        let mut cases = Vec::new();
        for checked in &self.checks {
            let own = self.violations.iter().filter(|v| v.check == checked.check);
            let messages: Vec<_> = own.map(|v| v.message.as_str()).collect();
            let failure = (!messages.is_empty()).then(|| tagged("failure", &messages.join("\n")));
            let untested = (checked.samples == 0).then(|| SKIPPED.into());
            let result = failure.or(untested).unwrap_or_default();
            cases.push((checked.check.claim(), result));
        }
        let error = self
            .error
            .as_ref()
            .map(|error| tagged("error", &error.to_string()));
        cases.push(("the run completes", error.unwrap_or_default()));
        cases.extend(
            self.left_out
                .iter()
                .map(|what| (what.as_str(), SKIPPED.into())),
        );
        let mut xml = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuite name=\"godwit chaos\" tests=\"{}\" \
             failures=\"{}\" errors=\"{}\" skipped=\"{}\" time=\"{:.3}\">\n",
            cases.len(),
            self.checks.iter().filter(|c| c.violations > 0).count(),
            usize::from(self.error.is_some()),
            cases.iter().filter(|case| case.1 == SKIPPED).count(),
            self.seconds
        );
        for (name, result) in cases {
            let name = escape(name);
            xml +=
                &format!("  <testcase classname=\"chaos\" name=\"{name}\">{result}</testcase>\n");
        }
        xml + &format!(
            "  <system-out>{}</system-out>\n</testsuite>\n",
            escape(&self.to_string())
        )
    }
}
