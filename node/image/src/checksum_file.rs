//! Checksum files, as `sha256sum`, BSD, OpenSSL, PowerShell's `Get-FileHash` and `certutil` write them.

use godwit_system::encoding;
use percent_encoding::percent_decode_str;

use crate::checksum::Checksum;

/// A digest in lower case, and its kind.
type Digest = (Checksum, String);

/// The digest that a checksum file has for the file at the URL path `path`. A digest without a name applies to any file.
#[must_use]
pub fn published_digest(file: &[u8], path: &str) -> Option<Digest> {
    let text = encoding::decode(file).unwrap_or_else(|_| String::from_utf8_lossy(file));
    // UTF-16 without a byte-order mark has a zero next to each ASCII character.
    let text = text.replace(['\0', '\u{feff}'], "");
    let lines = Vec::from_iter(
        text.split(['\r', '\n'])
            .map(str::trim)
            .filter(|line| !line.is_empty()),
    );
    if let [only] = lines[..] {
        // `sha256sum` calls its standard input `-`.
        let bare = only.trim_end_matches(['-', '*', ' ']).rsplit(':').next();
        if let Some(digest) = bare
            .and_then(digest)
            .filter(|_| entry(only, "").is_none_or(|(name, _)| name == "-"))
        {
            return Some(digest);
        }
    }
    let next = lines.iter().skip(1).chain(&[""]);
    let entries = lines
        .iter()
        .zip(next)
        .filter_map(|(line, next)| entry(line, next));
    let entries = Vec::from_iter(entries.map(|(name, digest)| (name.replace('\\', "/"), digest)));
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    find(&entries, &decoded).or_else(|| find(&entries, path))
}

/// Prefers the entry that shares the most of the end of `path`. Files of one name in several unrelated directories have none.
fn find(entries: &[(String, Digest)], path: &str) -> Option<Digest> {
    let rank = |name: &str| {
        let parts = || name.rsplit('/').filter(|part| !["", "."].contains(part));
        let shared = parts()
            .zip(path.rsplit('/'))
            .take_while(|(one, other)| one == other)
            .count();
        (shared, shared == parts().count())
    };
    let (shared, is_whole) = entries.iter().map(|(name, _)| rank(name)).max()?;
    let mut best = entries
        .iter()
        .filter(|(name, _)| shared > 0 && rank(name) == (shared, is_whole));
    let (name, digest) = best.next()?;
    (is_whole || best.all(|other| other.0 == *name || other.1 == *digest)).then(|| digest.clone())
}

/// The file name and the digest that begin in `line`.
fn entry<'a>(line: &'a str, next: &'a str) -> Option<(&'a str, Digest)> {
    let words = |text: &'a str| {
        let (first, rest) = text.split_once([' ', '\t'])?;
        Some((first, rest.trim_start()))
    };
    // `DIGEST *NAME`. A backslash first means that the name has escapes.
    let gnu = |line: &'a str| {
        let (hex, name) = words(line.trim_start_matches('\\'))?;
        Some((name.trim_start_matches('*'), digest(hex)?))
    };
    // `SHA256 (NAME) = DIGEST`, or OpenSSL's `SHA2-256(NAME)= DIGEST`.
    let bsd = || {
        let (algorithm, rest) = line.split_once('(')?;
        let (name, hex) = rest.rsplit_once('=')?;
        is_sha2(algorithm).then_some((name.trim_end().strip_suffix(')')?, digest(hex)?))
    };
    // `SHA256 DIGEST PATH`.
    let table = || gnu(words(line).filter(|(algorithm, _)| is_sha2(algorithm))?.1);
    // `"SHA256","DIGEST","PATH"`.
    let csv = || {
        let mut cells = line.trim_matches('"').split("\",\"");
        let hex = cells
            .next()
            .filter(|algorithm| is_sha2(algorithm))
            .and(cells.next())?;
        Some((cells.next()?, digest(hex)?))
    };
    // `Hash : DIGEST`, and then `Path : PATH`.
    let list = || {
        let value = |line: &'a str, key| line.strip_prefix(key)?.trim_start().strip_prefix(':');
        Some((value(next, "Path")?.trim(), digest(value(line, "Hash")?)?))
    };
    // `SHA256 hash of NAME:`, and then the digest. Older versions write `of file NAME`, and spaces between the bytes.
    let certutil = || {
        let (algorithm, name) = line.strip_suffix(':')?.split_once(" hash of ")?;
        let name = name.strip_prefix("file ").unwrap_or(name);
        is_sha2(algorithm).then_some((name, digest(&next.replace(' ', ""))?))
    };
    gnu(line)
        .or_else(bsd)
        .or_else(table)
        .or_else(csv)
        .or_else(list)
        .or_else(certutil)
}

/// Other algorithms have digests of the same lengths.
fn is_sha2(algorithm: &str) -> bool {
    let names = [
        "SHA256", "SHA512", "SHA-256", "SHA-512", "SHA2-256", "SHA2-512",
    ];
    names
        .iter()
        .any(|name| algorithm.trim().eq_ignore_ascii_case(name))
}

fn digest(hex: &str) -> Option<Digest> {
    Some((Checksum::kind_of(hex)?, hex.trim().to_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str, path: &str) -> Option<String> {
        let text = text
            .replace("RIGHT", &"AB".repeat(32))
            .replace("WRONG", &"cd".repeat(32));
        let digest = published_digest(text.as_bytes(), path);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            for mark in ["", "\u{feff}"] {
                let bytes = Vec::from_iter(format!("{mark}{text}").encode_utf16().flat_map(unit));
                assert_eq!(published_digest(&bytes, path), digest, "{text}");
            }
        }
        digest.map(|(_, hex)| hex.replace(&"ab".repeat(32), "RIGHT"))
    }

    #[test]
    fn every_format_yields_the_digest_of_exactly_the_named_file() {
        for text in [
            "WRONG  a+ b.img.xz\nWRONG  beta.img\nRIGHT  a+ b.img\n",
            "\u{feff}RIGHT *./a+ b.img\r\n",
            "RIGHT\ta+ b.img",
            "RIGHT  a%2B%20b.img",
            "# a+ b.img: 5 bytes\nSHA3-256 (a+ b.img) = WRONG\nSHA256 (a+ b.img) = RIGHT\n",
            "SHA2-256(a+ b.img)= RIGHT",
            "RIGHT  /build/out/a+ b.img",
            "WRONG  arm/a+ b.img\nWRONG  a+ b.img\nRIGHT  x86/a+ b.img",
            "WRONG  arm/a+ b.img\nRIGHT  a+ b.img",
            "\r\nAlgorithm  Hash  Path\r\n---------  ----  ----\r\nSHA256     RIGHT   C:\\www\\a+ b.img\r\n",
            "Algorithm : SHA256\r\nHash      : RIGHT\r\nPath      : C:\\a+ b.img\r\n",
            "\"Algorithm\",\"Hash\",\"Path\"\r\n\"SHA256\",\"RIGHT\",\"C:\\a+ b.img\"\r\n",
            "SHA256 hash of a+ b.img:\r\nRIGHT\r\nCertUtil: -hashfile command completed successfully.\r\n",
        ] {
            assert_eq!(
                found(text, "/x86/a%2B%20b.img").as_deref(),
                Some("RIGHT"),
                "{text}"
            );
            assert_eq!(found(text, "/x86/b.img"), None, "{text}");
        }
        for text in ["../../x  a.img", "RIGHT  x86/a.img\nWRONG  arm/a.img", ""] {
            assert_eq!(found(text, "/a.img"), None, "{text}");
        }
    }

    #[test]
    fn a_digest_without_a_name_applies_to_any_file() {
        for text in ["RIGHT", " RIGHT\r\n", "SHA256:RIGHT", "RIGHT  -\n"] {
            assert_eq!(found(text, "/a.img").as_deref(), Some("RIGHT"), "{text}");
        }
    }
}
