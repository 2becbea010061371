//! Text as people save it: editors put a byte-order mark before it, and PowerShell's `>` writes UTF-16.

use std::borrow::Cow;

/// Why a file or a body is no text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// A byte is not part of any character in UTF-8.
    #[error("not valid UTF-8 text: invalid data at byte {at}")]
    Utf8 {
        /// The offset of the byte.
        at: usize,
    },
    /// The text begins as UTF-16 does, and has half a character.
    #[error("invalid UTF-16 text; save the file as UTF-8")]
    Utf16,
}

/// The text in `bytes`, without a byte-order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    match bytes {
        [0xff, 0xfe, units @ ..] => utf16(units, u16::from_le_bytes).map(Cow::Owned),
        [0xfe, 0xff, units @ ..] => utf16(units, u16::from_be_bytes).map(Cow::Owned),
        _ => match str::from_utf8(bytes) {
            Ok(text) => Ok(Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text))),
            Err(error) => Err(EncodingError::Utf8 {
                at: error.valid_up_to(),
            }),
        },
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (units, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(EncodingError::Utf16),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_same_with_every_mark_and_without() {
        let text = "{\"name\": \"bücher 📚\"}\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit);
        let little: Vec<u8> = utf16(u16::to_le_bytes).collect();
        let big: Vec<u8> = utf16(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [&b"\xff\xfe"[..], &little].concat(),
            [&b"\xfe\xff"[..], &big].concat(),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn what_is_no_text_is_told_with_its_place() {
        assert_eq!(decode(b"caf\xe9"), Err(EncodingError::Utf8 { at: 3 }));
        for damaged in [&b"\xff\xfea"[..], b"\xfe\xff\xd8\x00", b"\xff\xfe\x00\xdc"] {
            assert_eq!(decode(damaged), Err(EncodingError::Utf16));
        }
    }
}
