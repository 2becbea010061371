//! The syntax of LVM's metadata text, which is that of `lvm.conf(5)`.

use std::collections::BTreeMap;

use super::Obstacle;

/// Segments, the deepest sections that LVM writes, are at depth 4. Cache policies add one.
const MAX_DEPTH: usize = 8;
const INVALID: Obstacle = Obstacle::Damaged("invalid syntax");

/// Named values, in braces or at the top level.
#[derive(Default)]
pub(super) struct Section<'a>(BTreeMap<&'a [u8], Value<'a>>);

enum Value<'a> {
    Scalar(Scalar<'a>),
    List(Vec<Scalar<'a>>),
    Section(Section<'a>),
}

/// A number, or a string without its quotes. Escapes remain, because only descriptions have them.
#[derive(Clone, Copy)]
pub(super) struct Scalar<'a>(&'a [u8]);

impl<'a> Scalar<'a> {
    pub(super) fn text(self) -> Option<&'a str> {
        str::from_utf8(self.0).ok()
    }

    pub(super) fn number(self) -> Option<u64> {
        self.text()?.parse().ok()
    }
}

impl<'a> Section<'a> {
    /// Parses `text` up to its first NUL.
    pub(super) fn parse(text: &'a [u8]) -> Result<Self, Obstacle> {
        let rest = text.split(|byte| *byte == 0).next().unwrap_or_default();
        Parser { rest }.section(0)
    }

    pub(super) fn text(&self, key: &str) -> Option<&'a str> {
        self.scalar(key)?.text()
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.scalar(key)?.number()
    }

    /// Empty if there is no such list.
    pub(super) fn list(&self, key: &str) -> &[Scalar<'a>] {
        match self.0.get(key.as_bytes()) {
            Some(Value::List(items)) => items,
            _ => &[],
        }
    }

    /// The subsections, sorted by name.
    pub(super) fn sections(&self) -> impl Iterator<Item = (&'a [u8], &Self)> {
        self.0.iter().filter_map(|(name, value)| match value {
            Value::Section(section) => Some((*name, section)),
            _ => None,
        })
    }

    /// The subsections of the subsection `key`.
    pub(super) fn sections_in(&self, key: &str) -> impl Iterator<Item = (&'a [u8], &Self)> {
        let section = match self.0.get(key.as_bytes()) {
            Some(Value::Section(section)) => Some(section),
            _ => None,
        };
        section.into_iter().flat_map(Self::sections)
    }

    fn scalar(&self, key: &str) -> Option<Scalar<'a>> {
        match self.0.get(key.as_bytes())? {
            Value::Scalar(scalar) => Some(*scalar),
            _ => None,
        }
    }
}

struct Parser<'a> {
    rest: &'a [u8],
}

impl<'a> Parser<'a> {
    fn section(&mut self, depth: usize) -> Result<Section<'a>, Obstacle> {
        if depth > MAX_DEPTH {
            return Err(Obstacle::Damaged("sections are nested too deeply"));
        }
        let mut section = Section::default();
        loop {
            self.skip_blanks();
            if depth == 0 && self.rest.is_empty() || depth > 0 && self.accept(b'}') {
                return Ok(section);
            }
            let name = self.word()?;
            let value = if self.accept(b'{') {
                Value::Section(self.section(depth + 1)?)
            } else if !self.accept(b'=') {
                return Err(INVALID);
            } else if self.accept(b'[') {
                Value::List(self.list()?)
            } else {
                Value::Scalar(self.scalar()?)
            };
            if section.0.insert(name, value).is_some() {
                return Err(Obstacle::Damaged("a name is defined twice"));
            }
        }
    }

    fn list(&mut self) -> Result<Vec<Scalar<'a>>, Obstacle> {
        let mut items = Vec::new();
        while !self.accept(b']') {
            items.push(self.scalar()?);
            self.accept(b',');
        }
        Ok(items)
    }

    fn scalar(&mut self) -> Result<Scalar<'a>, Obstacle> {
        if !self.accept(b'"') {
            return self.word().map(Scalar);
        }
        let mut is_escaped = false;
        let text = self.take_while(|byte| {
            let is_end = byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            !is_end
        });
        self.accept(b'"').then_some(Scalar(text)).ok_or(INVALID)
    }

    fn word(&mut self) -> Result<&'a [u8], Obstacle> {
        let word = self.take_while(|byte| byte.is_ascii_graphic() && !b"#={}[],\"".contains(&byte));
        (!word.is_empty()).then_some(word).ok_or(INVALID)
    }

    /// Skips blanks, then consumes `byte` if it is next.
    fn accept(&mut self, byte: u8) -> bool {
        self.skip_blanks();
        let rest = self.rest.strip_prefix(&[byte]);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_ascii_start();
        while self.rest.starts_with(b"#") {
            self.take_while(|byte| byte != b'\n');
            self.rest = self.rest.trim_ascii_start();
        }
    }

    fn take_while(&mut self, mut matches: impl FnMut(u8) -> bool) -> &'a [u8] {
        let length = self.rest.iter().take_while(|byte| matches(**byte)).count();
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }
}
