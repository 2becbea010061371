//! Reads YAML, and so JSON, into a tree whose nodes know their lines.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use saphyr_parser::{BufferedInput, Event, Parser, ScalarStyle, ScanError};

/// Far deeper than any API document. It bounds the recursion here and in every reader of the tree.
const MAX_DEPTH: usize = 32;
/// The memory that the copies for anchors and aliases may take. A few lines of nested aliases would otherwise fill all of it.
const MAX_COPIED_BYTES: usize = 64 << 20;
/// Keys count too. This is an export of about 25,000 VMs.
const MAX_VALUES: usize = 4_000_000;
/// The parser keeps all tokens of a collection in brackets that could turn out to be a key, at 100 bytes each. This limits the
/// characters that it reads for one event, not counting white space.
const MAX_LOOKAHEAD: usize = 2 << 20;

/// A value.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) content: Content,
}

#[derive(Clone)]
pub(crate) enum Content {
    /// The schema decides what the text means, so `no` and `1.10` stay text where text is expected.
    Scalar {
        text: String,
        is_plain: bool,
    },
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// A key and its value.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) line: usize,
    pub(crate) value: Node,
}

/// A mistake in a file.
#[derive(Debug)]
pub(crate) struct Mistake {
    pub(crate) line: usize,
    pub(crate) message: String,
    pub(crate) fix: String,
}

impl Mistake {
    pub(crate) fn new(line: usize, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            line,
            message: message.into(),
            fix: fix.into(),
        }
    }
}

impl Node {
    /// The text of a scalar that is not null.
    pub(crate) fn text(&self) -> Option<&str> {
        match &self.content {
            Content::Scalar { text, .. } if !self.is_null() => Some(text.as_str()),
            _ => None,
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(&self.content, Content::Scalar { text, is_plain: true }
            if matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL"))
    }

    /// Whether nothing at all was written, as after `key:`.
    pub(crate) fn is_blank(&self) -> bool {
        matches!(&self.content, Content::Scalar { text, is_plain: true } if text.is_empty())
    }

    /// The value of a key, unless it is null.
    pub(crate) fn field(&self, key: &str) -> Option<&Self> {
        let Content::Map(entries) = &self.content else {
            return None;
        };
        let entry = entries.iter().find(|entry| entry.key == key)?;
        Some(&entry.value).filter(|value| !value.is_null())
    }

    /// The size of a copy at `depth`, or `None` if it would be nested too deeply.
    pub(crate) fn size_bytes(&self, depth: usize) -> Option<usize> {
        if depth > MAX_DEPTH {
            return None;
        }
        let inner: Option<usize> = match &self.content {
            Content::Scalar { text, .. } => Some(text.len()),
            Content::List(items) => items.iter().map(|item| item.size_bytes(depth + 1)).sum(),
            Content::Map(entries) => entries
                .iter()
                .map(|entry| Some(entry.key.len() + entry.value.size_bytes(depth + 1)?))
                .sum(),
        };
        Some(size_of::<Entry>() + inner?)
    }
}

/// The documents of a file.
pub(crate) fn documents(text: &str) -> Result<Vec<Node>, Mistake> {
    // No key can follow `---` on its line, so a JSON document needs no lookahead then.
    let content = text.trim_start();
    let (text_before, marker) = match content.starts_with(['[', '{']) {
        true => (
            text[..text.len() - content.len()].trim_end_matches([' ', '\t']),
            "--- ",
        ),
        false => (&text[..text.len() - content.len()], ""),
    };
    let lookahead = Cell::new(0);
    let all = text_before
        .chars()
        .chain(marker.chars())
        .chain(content.chars());
    let characters: Characters<'_> = Box::new(all.take_while(|c| {
        lookahead.set(lookahead.get() + usize::from(!c.is_ascii_whitespace()));
        lookahead.get() <= MAX_LOOKAHEAD
    }));
    let mut loader = Loader {
        lookahead: &lookahead,
        line: 1,
        values: 0,
        text,
        parser: Parser::new_from_iter(characters),
        anchors: BTreeMap::new(),
        copied_bytes: 0,
    };
    let mut documents = Vec::new();
    loop {
        match loader.event()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (Event::DocumentStart(_), _) => documents.extend(loader.node(0)?),
            _ => {}
        }
    }
}

type Characters<'a> = Box<dyn Iterator<Item = char> + 'a>;

struct Loader<'a> {
    lookahead: &'a Cell<usize>,
    /// The line of the last event.
    line: usize,
    values: usize,
    text: &'a str,
    parser: Parser<'a, BufferedInput<Characters<'a>>>,
    anchors: BTreeMap<usize, Node>,
    copied_bytes: usize,
}

impl<'a> Loader<'a> {
    fn event(&mut self) -> Result<(Event<'a>, usize), Mistake> {
        let next = self.parser.next_event();
        if self.lookahead.take() > MAX_LOOKAHEAD {
            return Err(too_large(
                self.line,
                &format!("a value of more than {} MiB", MAX_LOOKAHEAD >> 20),
            ));
        }
        match next {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok((event, self.line))
            }
            Some(Err(error)) => Err(syntax_error(self.text, &error)),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    /// The next value, or `None` at the end of a list or a map.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, Mistake> {
        let (event, line) = self.event()?;
        if depth > MAX_DEPTH {
            return Err(too_deep(line));
        }
        let (content, anchor) = match event {
            Event::Scalar(.., Some(_))
            | Event::SequenceStart(_, Some(_))
            | Event::MappingStart(_, Some(_)) => {
                let fix = "remove the tag, or quote a text that begins with `!`";
                return Err(Mistake::new(line, "YAML tags are not supported", fix));
            }
            Event::Scalar(text, style, anchor, None) => {
                let (text, is_plain) = (String::from(&*text), style == ScalarStyle::Plain);
                (Content::Scalar { text, is_plain }, anchor)
            }
            Event::SequenceStart(anchor, None) => {
                let mut items = Vec::new();
                while let Some(item) = self.node(depth + 1)? {
                    items.push(item);
                }
                items.shrink_to_fit();
                (Content::List(items), anchor)
            }
            Event::MappingStart(anchor, None) => (Content::Map(self.entries(depth + 1)?), anchor),
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor) else {
                    let text = "an alias refers to a value that contains it";
                    return Err(Mistake::new(line, text, "remove the alias"));
                };
                return copy(node, depth, line, &mut self.copied_bytes).map(Some);
            }
            _ => return Ok(None),
        };
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(too_large(
                line,
                &format!("more than {MAX_VALUES} keys and values"),
            ));
        }
        let node = Node { line, content };
        // The parser numbers anchors from 1.
        if anchor != 0 {
            let kept = copy(&node, depth, line, &mut self.copied_bytes)?;
            self.anchors.insert(anchor, kept);
        }
        Ok(Some(node))
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, Mistake> {
        let (mut entries, mut merged) = (Vec::new(), Vec::new());
        let mut keys = BTreeSet::new();
        while let Some(Node { line, content }) = self.node(depth)? {
            let (Content::Scalar { text: key, .. }, Some(value)) = (content, self.node(depth)?)
            else {
                let fix = "quote a text that begins with a brace or a bracket";
                return Err(Mistake::new(line, "a key must be text", fix));
            };
            if !keys.insert(key.clone()) {
                let fix = "remove one of them, or separate objects with a line `---`";
                return Err(Mistake::new(line, format!("duplicate field {key:?}"), fix));
            }
            match key == "<<" {
                true => merged = entries_to_merge(value, line)?,
                false => entries.push(Entry { key, line, value }),
            }
        }
        // A map's own keys take precedence, and then earlier maps (https://yaml.org/type/merge.html).
        merged.retain(|entry| keys.insert(entry.key.clone()));
        entries.append(&mut merged);
        entries.shrink_to_fit();
        Ok(entries)
    }
}

fn entries_to_merge(value: Node, line: usize) -> Result<Vec<Entry>, Mistake> {
    let maps = match value.content {
        Content::List(items) => items.into_iter().map(|item| item.content).collect(),
        content => vec![content],
    };
    let mut all = Vec::new();
    for map in maps {
        let Content::Map(entries) = map else {
            let fix = "use the alias of a map, as in `<<: *defaults`";
            return Err(Mistake::new(line, "only maps can be merged", fix));
        };
        all.extend(entries);
    }
    Ok(all)
}

fn copy(node: &Node, depth: usize, line: usize, copied_bytes: &mut usize) -> Result<Node, Mistake> {
    *copied_bytes += node.size_bytes(depth).ok_or_else(|| too_deep(line))?;
    if *copied_bytes > MAX_COPIED_BYTES {
        let text = format!("aliases expand to more than {} MiB", MAX_COPIED_BYTES >> 20);
        return Err(Mistake::new(
            line,
            text,
            "use fewer aliases, or several files",
        ));
    }
    Ok(node.clone())
}

pub(crate) fn too_large(line: usize, what: &str) -> Mistake {
    Mistake::new(
        line,
        format!("the file has {what}"),
        "split it into several files",
    )
}

fn too_deep(line: usize) -> Mistake {
    let text = format!("values are nested more than {MAX_DEPTH} levels deep");
    Mistake::new(line, text, "check the brackets and the indentation")
}

fn syntax_error(text: &str, error: &ScanError) -> Mistake {
    let line = error.marker().line();
    let has_tab = |text: &str| {
        let mut indentation = text.chars().take_while(char::is_ascii_whitespace);
        indentation.any(|c| c == '\t') && !text.trim().is_empty()
    };
    // The parser may report a tab at the start of the value before it.
    let is_about_tab = error.info().split(' ').any(|word| word.starts_with("tab"));
    let lines = (1..).zip(text.lines()).skip(line.saturating_sub(1));
    let mut suspects = lines.take(if is_about_tab { usize::MAX } else { 1 });
    match suspects.find(|(_, text)| has_tab(text)) {
        Some((line, _)) => Mistake::new(line, "the line is indented with a tab", "use spaces"),
        None => Mistake::new(
            line,
            format!("invalid YAML: {}", error.info()),
            "check the indentation, quotes and brackets",
        ),
    }
}
