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

/// Nesting beyond this depth is not parsed, which bounds the recursion.
const MAX_DEPTH: usize = 64;

/// A node of a document, and the number of its first line, from 1.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) line: usize,
    value: Value,
}

#[derive(Debug)]
enum Value {
    Scalar(String),
    List(Vec<Node>),
    /// Keys and values alternate.
    Mapping(Vec<Node>),
    /// Aliases are not expanded, because the result can be exponentially large.
    Alias,
}

impl Node {
    /// The first document of `text`, if it is valid.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut open: Vec<(usize, Vec<Self>)> = Vec::new();
        for event in Parser::new_from_str(text) {
            let (event, span) = event.ok()?;
            let line = span.start.line();
            let (line, value) = match event {
                Event::MappingStart(..) | Event::SequenceStart(..) => {
                    (open.len() < MAX_DEPTH).then(|| open.push((line, Vec::new())))?;
                    continue;
                }
                Event::MappingEnd => open.pop().map(|(line, all)| (line, Value::Mapping(all)))?,
                Event::SequenceEnd => open.pop().map(|(line, all)| (line, Value::List(all)))?,
                Event::Scalar(text, ..) => (line, Value::Scalar(text.into_owned())),
                Event::Alias(_) => (line, Value::Alias),
                _ => continue,
            };
            match open.last_mut() {
                Some((_, siblings)) => siblings.push(Self { line, value }),
                None => return Some(Self { line, value }),
            }
        }
        None
    }

    /// The keys and values of a mapping.
    pub(super) fn entries(&self) -> &[[Self; 2]] {
        match &self.value {
            Value::Mapping(nodes) => nodes.as_chunks().0,
            _ => &[],
        }
    }

    /// The value of a key. As in PyYAML, the last duplicate wins.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let entry = self
            .entries()
            .iter()
            .rfind(|[name, _]| name.text() == Some(key));
        entry.map(|[_, value]| value)
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar(text) => Some(text),
            _ => None,
        }
    }

    pub(super) fn list(&self) -> Option<&[Self]> {
        match &self.value {
            Value::List(items) => Some(items),
            _ => None,
        }
    }

    /// The name of a user, who is written as a string or as a mapping.
    pub(super) fn name(&self) -> Option<&str> {
        self.get("name").unwrap_or(self).text()
    }

    pub(super) const fn is_alias(&self) -> bool {
        matches!(self.value, Value::Alias)
    }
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
            "runcmd:\n  - \"echo a\n  b\"\n",
            "runcmd:\n- [ls, -l]\n- echo \"x\" > /tmp/x\n",
        ] {
            check("x", text).unwrap();
        }
    }
}
