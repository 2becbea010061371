//! Decodes configuration files as editors and shells save them, and parses the values that all formats have.

use std::str::FromStr;

use crate::error::ImportError;

/// The size limit of a configuration, descriptor or manifest. Real ones have a few KiB.
pub(crate) const MAX_BYTES: u64 = 4 << 20;

/// The text in `bytes`, without a byte-order mark.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, ImportError> {
    let text = match bytes {
        // Without a mark, the first ASCII character shows the byte order (XML 1.0, appendix F).
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => match str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            // Probably a legacy code page. Such bytes are in descriptions, and a path with one is not found.
            Err(_) => bytes.iter().copied().map(char::from).collect(),
        },
    };
    match text.contains('\0') {
        true => Err(ImportError::UnknownFormat),
        false => Ok(text.trim_start_matches('\u{feff}').to_owned()),
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, ImportError> {
    let (units, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
    let text = text.ok().filter(|_| rest.is_empty());
    text.ok_or_else(|| ImportError::Invalid("the file is not valid UTF-16 text".into()))
}

/// The number in the setting `what`.
pub(crate) fn number<T: FromStr>(what: &str, text: &str) -> Result<T, ImportError> {
    text.trim().parse().map_err(|_| invalid(what, text))
}

/// A UUID in canonical form. libvirt allows it without hyphens, VirtualBox adds braces and VMware spaces.
pub(crate) fn uuid(text: &str) -> Result<String, ImportError> {
    let hex = hex_digits(text, "-{} ", 32).ok_or_else(|| invalid("UUID", text))?;
    Ok([0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|group| &hex[group])
        .join("-"))
}

/// A MAC address in canonical form.
pub(crate) fn mac(text: &str) -> Result<String, ImportError> {
    let hex = hex_digits(text, ":-", 12).ok_or_else(|| invalid("MAC address", text))?;
    Ok([0, 2, 4, 6, 8, 10].map(|at| &hex[at..at + 2]).join(":"))
}

/// Whether a switch is on, in the words of any of the formats.
pub(crate) fn is_on(text: &str) -> bool {
    ["1", "on", "yes", "true"]
        .iter()
        .any(|word| text.trim().eq_ignore_ascii_case(word))
}

/// The error for an invalid value of the setting `what`.
pub(crate) fn invalid(what: &str, text: &str) -> ImportError {
    let shown: String = text.chars().take(80).collect();
    ImportError::Invalid(format!("{shown:?} is not a valid {what}"))
}

fn hex_digits(text: &str, separators: &str, count: usize) -> Option<String> {
    let hex = text.trim().replace(|c| separators.contains(c), "");
    let is_valid = hex.len() == count && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| hex.to_ascii_lowercase())
}
