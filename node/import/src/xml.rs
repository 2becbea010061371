//! XML access that ignores namespaces and letter case, in which exporters and edited files differ.

use roxmltree::{Document, Node, ParsingOptions};

use crate::error::ImportError;

/// Real configurations have a few thousand nodes at most.
const MAX_NODES: u32 = 50_000;

/// An element.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Element<'a>(Node<'a, 'a>);

/// Parses a document that has no DTD, and therefore no entities.
pub(crate) fn parse(text: &str) -> Result<Document<'_>, ImportError> {
    let options = ParsingOptions {
        allow_dtd: false,
        nodes_limit: MAX_NODES,
        ..ParsingOptions::default()
    };
    // A pasted document often has an empty line before its declaration.
    let parsed = Document::parse_with_options(text.trim_start(), options);
    parsed.map_err(|error| match error {
        roxmltree::Error::DtdDetected => ImportError::Doctype,
        error => ImportError::Xml(error),
    })
}

impl<'a> Element<'a> {
    pub(crate) fn root(document: &'a Document<'a>) -> Self {
        Self(document.root_element())
    }

    /// The local name, in lowercase.
    pub(crate) fn name(self) -> String {
        self.0.tag_name().name().to_ascii_lowercase()
    }

    /// The local name as it is written.
    pub(crate) fn label(self) -> &'a str {
        self.0.tag_name().name()
    }

    pub(crate) fn children(self) -> impl Iterator<Item = Self> {
        self.0.children().filter(Node::is_element).map(Self)
    }

    pub(crate) fn all(self, name: &'static str) -> impl Iterator<Item = Self> {
        self.children().filter(|child| child.is(name))
    }

    pub(crate) fn child(self, name: &'static str) -> Option<Self> {
        self.all(name).next()
    }

    /// The elements with this name at any depth.
    pub(crate) fn descendants(self, name: &'static str) -> impl Iterator<Item = Self> {
        let elements = self.0.descendants().filter(Node::is_element).map(Self);
        elements.filter(|element| element.is(name))
    }

    /// An attribute, unless it is empty.
    pub(crate) fn attribute(self, name: &str) -> Option<&'a str> {
        let mut attributes = self.0.attributes();
        let found = attributes.find(|found| found.name().eq_ignore_ascii_case(name))?;
        Some(found.value().trim()).filter(|value| !value.is_empty())
    }

    /// An attribute whose value is a keyword, in lowercase. Empty if it is absent.
    pub(crate) fn keyword(self, name: &str) -> String {
        let value = self.attribute(name).unwrap_or_default();
        value.to_ascii_lowercase()
    }

    pub(crate) fn child_attribute(self, child: &'static str, name: &str) -> Option<&'a str> {
        self.child(child)?.attribute(name)
    }

    /// The text, which comments may interrupt.
    pub(crate) fn text(self) -> String {
        let parts = self.0.children().filter(Node::is_text);
        let text: String = parts.filter_map(|part| part.text()).collect();
        text.trim().to_owned()
    }

    /// The text of a child, unless it is empty.
    pub(crate) fn child_text(self, name: &'static str) -> Option<String> {
        Some(self.child(name)?.text()).filter(|text| !text.is_empty())
    }

    /// The attributes of the element and its descendants, which identify a device to the user.
    pub(crate) fn summary(self) -> String {
        let elements = self.0.descendants().filter(Node::is_element);
        let attributes = elements.flat_map(|element| element.attributes()).take(8);
        let words: Vec<_> = attributes
            .map(|found| format!("{}={}", found.name(), found.value()))
            .collect();
        words.join(" ")
    }

    fn is(self, name: &str) -> bool {
        self.label().eq_ignore_ascii_case(name)
    }
}
