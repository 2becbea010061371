//! Values that the options of several commands take.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::str::FromStr;

use godwit_proto::api::LabelMap;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::Queues;
use godwit_system::encoding;

/// The default directory of a node's files.
pub(crate) const DATA_DIR: &str = "/var/lib/godwit";

/// `ID=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) id: String,
    pub(crate) value: String,
}

impl FromStr for Assignment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((id, value)) if !id.is_empty() && !value.is_empty() => Ok(Self {
                id: id.into(),
                value: value.into(),
            }),
            _ => Err("use NAME=VALUE".into()),
        }
    }
}

/// Labels with those that were added, and without those that were taken away.
pub(crate) fn merged(mut labels: LabelMap, added: &[Assignment], removed: &[String]) -> LabelMap {
    for key in removed {
        labels.remove(key);
    }
    let added = added.iter().cloned();
    labels.extend(added.map(|label| (label.id, label.value)));
    labels
}

/// Splits at single commas; `,,` stands for a comma in the text.
pub(crate) fn split_commas(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let last = parts.last_mut().expect("there is always one");
        if c != ',' {
            last.push(c);
        } else if chars.next_if_eq(&',').is_some() {
            last.push(',');
        } else {
            parts.push(String::new());
        }
    }
    parts
}

/// The text of a file as one line: `--cmdline "$(cat FILE)"` has the file's line ends, and its byte-order mark.
pub(crate) fn one_line(text: &str) -> Result<String, Infallible> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if !text.contains(['\r', '\n']) {
        return Ok(text.into());
    }
    let lines = text.split(['\r', '\n']).map(str::trim);
    let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    Ok(lines.join(" "))
}

/// The value of `--queues`, for [`Queues::requested`].
pub(crate) fn parse_queues(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(count @ 1..=Queues::MAX) => Ok(count),
        _ if text == "auto" => Ok(0),
        _ => Err(format!("use 1 to {}, or auto", Queues::MAX)),
    }
}

pub(crate) fn parse_slot(text: &str) -> Result<u8, String> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a valid PCI slot; use 1 to 31"))
}

/// An absolute path, which is the same on every node.
pub(crate) fn absolute(path: &str) -> Result<String, CodedError> {
    let absolute = std::path::absolute(Path::new(path));
    let absolute = absolute.map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))?;
    Ok(absolute.to_string_lossy().into_owned())
}

/// Labels as a map. If a key has two values, the last one counts.
pub(crate) fn map(labels: &[Assignment]) -> LabelMap {
    let labels = labels.iter();
    labels
        .map(|label| (label.id.clone(), label.value.clone()))
        .collect()
}

pub(crate) fn parse_switch(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(format!("invalid value {text:?}; use on or off")),
    }
}

/// Reads a file that has only one value, such as a password. `-` is standard input.
pub(crate) fn read_value(path: &Path, max_bytes: u64) -> io::Result<String> {
    let source: Box<dyn Read> = match path == Path::new("-") {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(path)?),
    };
    let mut bytes = Vec::new();
    if source.take(max_bytes + 1).read_to_end(&mut bytes)? as u64 > max_bytes {
        let text = format!("it has more than {max_bytes} bytes");
        return Err(io::Error::other(text));
    }
    match encoding::decode(&bytes).map_err(io::Error::other)?.trim() {
        "" => Err(io::Error::other("it is empty")),
        text => Ok(text.into()),
    }
}
