//! The report as one HTML page with a timeline. It has no script and loads nothing.

use super::{Report, escape};
use crate::journal::{Event, Kind};

const HEAD: &str = r#"<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>Godwit chaos report</title>
<style>
:root { color-scheme: light dark; font: 14px system-ui, sans-serif }
body { margin: 2rem }
pre { white-space: pre-wrap }
table { border-collapse: collapse; width: 100% }
td, th { padding: .2rem .6rem; text-align: left; border-bottom: 1px solid #8884; vertical-align: top }
td:first-child { white-space: nowrap; font-variant-numeric: tabular-nums }
tr:target { background: #fc04 }
.lane { position: relative; height: 1.4rem; background: #8882; margin-bottom: .5rem }
.lane a { position: absolute; height: 100%; min-width: 3px; background: var(--color); opacity: .7 }
.operation { --color: #2f7ed8 } .fault { --color: #e08a00 } .check { --color: #2a9d5c }
.note, .failed { --color: #888 } .violation { --color: #e02020; font-weight: bold }
td:nth-child(2) { border-left: 4px solid var(--color) }
</style>
<h1>Godwit chaos report</h1>
"#;

impl Report {
    /// The report as a self-contained HTML page.
    #[must_use]
    pub fn html(&self) -> String {
        let mut page = format!("{HEAD}<pre>{}</pre>\n", escape(&self.to_string()));
        if let Some(error) = &self.error {
            page += &format!("<p>Error: {}</p>\n", escape(&error.to_string()));
        }
        page += &format!("<h2>Timeline, 0 to {:.0} s</h2>\n", self.seconds);
        let percent = |seconds: f64| 100.0 * seconds / self.seconds.max(1e-3);
        for kind in [Kind::Operation, Kind::Fault, Kind::Check, Kind::Violation] {
            page += &format!("{}s<div class=\"lane\">\n", kind.name());
            let events = self.events.iter().enumerate();
            for (index, event) in events.filter(|(_, event)| event.kind == kind) {
                page += &format!(
                    "<a href=\"#e{index}\" class=\"{}\" style=\"left:{:.2}%;width:{:.2}%\" title=\"{}\"></a>\n",
                    class(event),
                    percent(event.start_seconds),
                    percent(event.end_seconds - event.start_seconds),
                    escape(&event.text)
                );
            }
            page += "</div>\n";
        }
        page += "<table><tr><th>Seconds<th>Kind<th>Step<th>Outcome\n";
        for (index, event) in self.events.iter().enumerate() {
            let failed = if class(event) == "failed" {
                "failed: "
            } else {
                ""
            };
            page += &format!(
                "<tr id=\"e{index}\" class=\"{}\"><td>{:.1} to {:.1}<td>{}<td>{}<td>{failed}{}\n",
                class(event),
                event.start_seconds,
                event.end_seconds,
                event.kind.name(),
                escape(&event.text),
                escape(&event.detail)
            );
        }
        page + "</table></html>\n"
    }
}

fn class(event: &Event) -> &'static str {
    match event.ok || event.kind == Kind::Violation {
        true => event.kind.name(),
        false => "failed",
    }
}
