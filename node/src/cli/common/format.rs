//! The formats of results and messages: text for people, JSON and YAML for programs.

use clap::{Args, ValueEnum};
use serde::Serialize;
use serde_saphyr::ser_options;

use super::output::Output;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables and text
    #[default]
    #[value(alias = "text")]
    Table,
    /// JSON
    Json,
    /// YAML, with the same structure as JSON
    Yaml,
}

impl Format {
    /// Whether people read the output, and not programs.
    #[must_use]
    pub(crate) fn is_for_people(self) -> bool {
        self == Self::Table
    }

    /// The only document of an output.
    #[must_use]
    pub(crate) fn document<T: Serialize>(self, document: &T) -> String {
        match self {
            Self::Yaml => yaml(document),
            Self::Table | Self::Json => {
                let text = serde_json::to_string_pretty(document);
                text.expect("keys of these documents are text")
            }
        }
    }

    /// One document of several: a line of JSON, or YAML behind the mark of a new document.
    #[must_use]
    pub(crate) fn one_of_many<T: Serialize>(self, document: &T) -> String {
        match self {
            Self::Yaml => format!("---\n{}", yaml(document)),
            Self::Table | Self::Json => {
                let text = serde_json::to_string(document);
                text.expect("keys of these documents are text")
            }
        }
    }
}

/// The document that [`serde_json`] would write, as YAML without a newline at the end.
fn yaml<T: Serialize>(document: &T) -> String {
    let document = serde_json::to_value(document).expect("keys of these documents are text");
    // In quotes, every newline and blank of a string is seen, and control characters are escaped.
    let options = ser_options! { prefer_block_scalars: false };
    let text = serde_saphyr::to_string_with_options(&document, options);
    let text = text.expect("what JSON can write, YAML can");
    text.trim_end_matches('\n').to_owned()
}

/// The format of a command that does not speak to a daemon's API.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct FormatArgs {
    /// Output format for results and messages
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    output: Format,
    /// Same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl FormatArgs {
    pub(crate) fn format(self) -> Format {
        match self.json {
            true => Format::Json,
            false => self.output,
        }
    }

    pub(crate) fn output(self) -> Output {
        Output {
            format: self.format(),
        }
    }
}

#[cfg(test)]
mod tests {
    use saphyr_parser::{Event, Parser, ScalarStyle};
    use serde_json::{Value, json};

    use super::*;

    /// The scalars of a YAML document, and whether each is in quotes, read by another program than the one that wrote it.
    fn scalars(yaml: &str) -> Vec<(String, bool)> {
        let events = Parser::new_from_str(yaml).map(|event| event.unwrap().0);
        let scalars = events.filter_map(|event| match event {
            Event::Scalar(text, style, ..) => Some((text.into(), style != ScalarStyle::Plain)),
            _ => None,
        });
        scalars.collect()
    }

    #[test]
    fn text_is_the_same_text_in_yaml_whatever_it_looks_like() {
        let words = ["no", "NO", "y", "off", "true", "null", "~", "", "é 📚"];
        let numbers = [
            "1e3", "0x1f", "007", "1_000", "1:30", ".5", "-", "-.inf", ".nan",
        ];
        let syntax = [
            "=", "<<", "@a", "&a", "*a", "!a", "%a", "`a`", "a: b", "a #b", "#", "- a", "? a",
            "[a]", "{a}", "a,b", "'", "\"", "\\n", "---", "...",
        ];
        let blanks = [
            " ", "a\nb", "a\nb\n", "\na", "a\n\n", " a", "a ", "a\tb", "\t", "a\r\nb",
        ];
        let controls = ["\u{1b}[2J", "\u{7f}", "\u{85}", "\u{2028}", "\u{feff}a"];
        let others = ["2026-11-20", "=cmd()", "=cmd|' /C calc'!A0"];
        for text in [&words[..], &numbers, &syntax, &blanks, &controls, &others].concat() {
            let yaml = Format::Yaml.document(&json!({"text": text, "list": [text], text: 1}));
            let mut found = scalars(&yaml);
            found.sort();
            let mut wanted = ["text", "list", text, text, text, "1"].map(str::to_owned);
            wanted.sort();
            let texts: Vec<_> = found.iter().map(|(text, _)| text.clone()).collect();
            assert_eq!(texts, wanted, "{yaml}");
            let is_control = |c: char| c.is_control() && c != '\n';
            assert!(
                !yaml.contains(is_control),
                "it reaches the terminal: {yaml:?}"
            );
        }
    }

    #[test]
    fn text_that_old_and_new_readers_of_yaml_take_for_something_else_is_in_quotes() {
        let words = ["no", "on", "Y", "null", "=", "<<", ""];
        let numbers = ["1e3", "012", "0o7", "1:30", "2026-11-20"];
        for text in words.into_iter().chain(numbers) {
            let found = scalars(&Format::Yaml.document(&json!([text])));
            assert_eq!(found, [(text.to_owned(), true)]);
        }
        let found = scalars(&Format::Yaml.document(&json!([true, null, 1.5, u64::MAX])));
        let plain = ["true", "null", "1.5", "18446744073709551615"];
        assert_eq!(found, plain.map(|text| (text.to_owned(), false)));
    }

    #[test]
    fn documents_follow_each_other_as_lines_or_behind_a_mark() {
        let document = json!({"event": "message", "text": "a"});
        assert_eq!(Format::Json.one_of_many(&document), document.to_string());
        let yaml = Format::Yaml.one_of_many(&document);
        assert_eq!(yaml, "---\nevent: message\ntext: a");
        let pretty = Format::Json.document(&document);
        assert_eq!(serde_json::from_str::<Value>(&pretty).unwrap(), document);
    }
}
