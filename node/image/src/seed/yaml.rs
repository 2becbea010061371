//! YAML as cloud-init reads it: version 1.1, by PyYAML.

use saphyr_parser::{Event, Parser};

use super::SeedError;

/// `text` in double quotes, for any text. Escapes leave plain ASCII, so nothing is a line break or a character that PyYAML
/// refuses.
pub(super) fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            ' '..='~' => quoted.push(c),
            c => quoted += &format!("\\U{:08x}", u32::from(c)),
        }
    }
    quoted + "\""
}

/// Refuses a text that is not one mapping, by its line. Values are not looked at.
pub(super) fn check(part: &'static str, text: &str) -> Result<(), SeedError> {
    let wrong = |line: usize, what: &str| SeedError::NoYaml {
        part,
        line,
        what: what.into(),
    };
    let (mut documents, mut is_first) = (0, true);
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| wrong(error.marker().line(), error.info()))?;
        let line = span.start.line();
        match event {
            Event::DocumentStart(_) if documents == 1 => {
                return Err(wrong(line, "only one document is allowed"));
            }
            Event::DocumentStart(_) => documents = 1,
            Event::StreamStart | Event::Nothing => {}
            // What follows does not matter, if it can be read.
            Event::MappingStart(..) | Event::StreamEnd => is_first = false,
            // Nothing but comments.
            Event::Scalar(ref value, ..) if is_first && (value.is_empty() || value == "~") => {
                is_first = false;
            }
            _ if is_first => return Err(wrong(line, "expected a mapping (key: value)")),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_texts_stay_what_they_are() {
        assert_eq!(quoted("web-1"), "\"web-1\"");
        for text in [
            "",
            "no",
            "a: b # c",
            "it's \"so\" \\n",
            "é\u{85}\u{2028}🦀\0\n\t{{x}}",
        ] {
            let yaml = format!("a: {}", quoted(text));
            assert!(yaml.is_ascii() && yaml.lines().count() == 1);
            let scalars: Vec<_> = Parser::new_from_str(&yaml)
                .filter_map(|event| match event.unwrap().0 {
                    Event::Scalar(value, ..) => Some(value.into_owned()),
                    _ => None,
                })
                .collect();
            assert_eq!(scalars, ["a", text]);
        }
    }

    #[test]
    fn a_line_that_is_wrong_is_named() {
        for (text, line) in [
            ("#cloud-config\npackages:\n  - vim\n bad: [\n", 4),
            ("#cloud-config\nruncmd: [a, b\n", 3),
            ("#cloud-config\na: \"b\nc: d\n", 2),
            ("#cloud-config\njust words\n", 2),
            ("#cloud-config\n- a\n", 2),
            ("a: b\n---\nc: d\n", 2),
        ] {
            match check("x", text) {
                Err(SeedError::NoYaml { line: found, .. }) => assert_eq!(found, line, "{text}"),
                other => panic!("{text}: {other:?}"),
            }
        }
        for text in [
            "#cloud-config\n",
            "#cloud-config\r\npackages:\r\n  - vim\r\n",
            "---\na: &x [1, 2]\nb: *x\n...\n",
            "a: |\n  text\n  more\nb: >-\n  folded\n",
            "{}\n",
            "{\"a\": [true]}",
            "a: 1\na: 2\n",
            "runcmd:\n- [ls, -l]\n- echo \"x\" > /tmp/x\n",
        ] {
            check("x", text).unwrap();
        }
    }
}
