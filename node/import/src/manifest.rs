//! The manifest of an OVF package, which has lines such as `SHA256(disk.vmdk)= 9f86...` (DMTF DSP0243, 5.1).

use std::io::Read;
use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;
use ring::digest::{self, Algorithm, Context};

use crate::archive::member_name;
use crate::error::ImportError;

/// The checksums of a package's files. They detect damage; whoever can change a file can change its checksum too.
#[derive(Debug)]
pub(crate) struct Manifest(Vec<(String, &'static Algorithm, Vec<u8>)>);

impl Manifest {
    pub(crate) fn parse(text: &str) -> Result<Self, ImportError> {
        let mut entries = Vec::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (name, algorithm, checksum) = entry(line).ok_or_else(|| {
                ImportError::Invalid(format!("line {number} of the manifest is invalid"))
            })?;
            entries.push((member_name(name)?, algorithm, checksum));
        }
        Ok(Self(entries))
    }

    /// Checks the file `name`, and returns whether the manifest lists it.
    pub(crate) fn verify(&self, name: &str, mut content: impl Read) -> Result<bool, ImportError> {
        let mut entries = self.0.iter();
        let exact = entries.clone().find(|entry| entry.0 == name);
        let found = exact.or_else(|| entries.find(|entry| entry.0.eq_ignore_ascii_case(name)));
        let Some((_, algorithm, checksum)) = found else {
            return Ok(false);
        };
        let mut context = Context::new(algorithm);
        let mut buffer = vec![0; 1 << 20];
        loop {
            match content
                .read(&mut buffer)
                .map_err(ImportError::read(Path::new(name)))?
            {
                0 => break,
                read => context.update(&buffer[..read]),
            }
        }
        match context.finish().as_ref() == checksum {
            true => Ok(true),
            false => Err(ImportError::Checksum { name: name.into() }),
        }
    }
}

fn entry(line: &str) -> Option<(&str, &'static Algorithm, Vec<u8>)> {
    let (algorithm, rest) = line.split_once('(')?;
    let (name, rest) = rest.rsplit_once(')')?;
    let checksum = rest.trim().strip_prefix('=')?.trim();
    // `openssl dgst` writes the longer names from version 3 on.
    let algorithm = match &*algorithm.trim().to_ascii_uppercase() {
        "SHA1" => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        "SHA256" | "SHA2-256" => &digest::SHA256,
        "SHA512" | "SHA2-512" => &digest::SHA512,
        _ => return None,
    };
    Some((
        name,
        algorithm,
        HEXLOWER_PERMISSIVE.decode(checksum.as_bytes()).ok()?,
    ))
}
