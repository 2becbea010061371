//! The digests that distributions publish beside their images, of the file as it is downloaded.

use std::io::Read;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{Context, SHA256, SHA512};

use crate::convert::{Progress, report};
use crate::error::ImageError;
use crate::source::Source;

/// Bytes that are read at once.
const CHUNK: usize = 1 << 20;

/// A kind of digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// As in files called `SHA256SUMS`.
    Sha256,
    /// As in files called `SHA512SUMS`.
    Sha512,
}

impl Checksum {
    /// The kind that `digest`, typed or copied by a user, belongs to; `None` if it is no digest.
    pub fn kind_of(digest: &str) -> Option<Self> {
        match HEXLOWER_PERMISSIVE
            .decode(digest.trim().as_bytes())
            .ok()?
            .len()
        {
            32 => Some(Self::Sha256),
            64 => Some(Self::Sha512),
            _ => None,
        }
    }

    /// The digest of the file of `source`, in lower case. It costs one pass over the file, apart from any conversion: the
    /// parts of most images are not read in their order.
    ///
    /// # Errors
    /// The file cannot be read, or `progress` ends it.
    pub fn of(self, source: &Source, progress: Progress<'_>) -> Result<String, ImageError> {
        let mut context = Context::new(match self {
            Self::Sha256 => &SHA256,
            Self::Sha512 => &SHA512,
        });
        let (mut reader, mut done) = (source.reader(0, source.length()), 0);
        let mut buffer = vec![0; CHUNK];
        loop {
            match reader.read(&mut buffer).map_err(ImageError::Read)? {
                0 => return Ok(HEXLOWER.encode(context.finish().as_ref())),
                read => {
                    context.update(&buffer[..read]);
                    done += read as u64;
                }
            }
            report(progress, done, source.length())?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::ops::ControlFlow;

    use super::*;

    #[test]
    fn digests_are_those_of_sha256sum_and_sha512sum() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"abc").unwrap();
        let source = Source::from_file(file).unwrap();
        // FIPS 180-2, appendices B.1 and C.1.
        let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let sha512 = Checksum::Sha512.of(&source, &mut |_, _| ControlFlow::Continue(()));
        let found = Checksum::Sha256.of(&source, &mut |_, _| ControlFlow::Continue(()));
        assert_eq!(found.unwrap(), sha256);
        assert!(sha512.as_ref().unwrap().starts_with("ddaf35a193617aba"));
        let upper = format!(" {}\n", sha256.to_uppercase());
        assert_eq!(Checksum::kind_of(&upper), Some(Checksum::Sha256));
        assert_eq!(Checksum::kind_of(&sha512.unwrap()), Some(Checksum::Sha512));
        assert_eq!(Checksum::kind_of("SHA256SUMS"), None);
        let stopped = Checksum::Sha256.of(&source, &mut |_, _| ControlFlow::Break(()));
        assert!(matches!(stopped, Err(ImageError::Cancelled)));
    }
}
