//! A configuration, and the files that belong to it.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::archive::{self, Span};
use crate::disk::{Layer, OpenDisk};
use crate::error::{ImportError, quoted};
use crate::manifest::Manifest;
use crate::search::{Scope, Search, canonical, lookup};
use crate::vm::{Disk, DiskFormat, Location, Loss, SourceFormat, Vm};
use crate::xml::{self, Element};
use crate::{libvirt, ovf, proxmox, text};

/// A configuration, and the files that belong to it.
#[derive(Debug)]
pub struct Package {
    /// The VM that it describes.
    pub vm: Vm,
    /// The canonical directory of the configuration. A pipe has none.
    directory: Option<PathBuf>,
    archive: Option<Archive>,
    manifest: Option<Manifest>,
}

#[derive(Debug)]
struct Archive {
    file: Layer,
    members: Vec<(String, Span)>,
    /// The directory of the descriptor, with its slash, at which names start.
    prefix: String,
}

impl Package {
    /// Reads a configuration or an OVA, whose format is detected by its content.
    ///
    /// # Errors
    /// The file is unreadable or invalid, or describes something other than one x86 VM.
    pub fn open(path: &Path) -> Result<Self, ImportError> {
        let file = File::open(path).map_err(ImportError::read(path))?;
        let is_file = file.metadata().map_err(ImportError::read(path))?.is_file();
        let bytes = read(&file, path)?;
        if archive::is_archive(&bytes) {
            if !is_file {
                let what = "an OVA cannot be read from a pipe or device";
                return Err(ImportError::unsupported(what, "save it to a file"));
            }
            return Self::open_archive(canonical(path)?);
        }
        let vm = parse(&bytes)?;
        let extension = path.extension().unwrap_or_default();
        if extension.eq_ignore_ascii_case("ovf") || extension.eq_ignore_ascii_case("ova") {
            check_is_ovf(&vm, &path.to_string_lossy())?;
        }
        let path = is_file.then(|| canonical(path)).transpose()?;
        let mut package = Self {
            vm,
            directory: path.as_deref().and_then(Path::parent).map(Path::to_owned),
            archive: None,
            manifest: None,
        };
        if package.vm.format == SourceFormat::Ovf
            && let Some(name) = path.as_deref().and_then(Path::file_name)
        {
            package.verify_descriptor(&name.to_string_lossy(), &bytes)?;
        }
        Ok(package)
    }

    /// Opens and locks the files of a disk, and verifies them against the manifest. A blank disk has none.
    ///
    /// # Errors
    /// A file is missing, outside the allowed directories, in use, damaged or in an unsupported format.
    pub fn open_disk(&self, disk: &Disk, search: &Search) -> Result<Option<OpenDisk>, ImportError> {
        let id = &disk.id;
        let format = lookup(&search.formats, id).copied().or(disk.format);
        let scope = Scope::new(self.directory.as_deref(), search)?;
        let replacement = lookup(&search.files, id);
        let path = match (replacement, &disk.location) {
            (Some(path), _) => canonical(path)?,
            (None, Location::Blank(_)) => return Ok(None),
            (None, Location::Path(name)) => scope.file(id, name, None)?,
            (None, Location::Volume { storage, name }) => {
                scope.volume(id, storage, name, search)?
            }
            (None, Location::Packaged { name, gzip }) => {
                return self.open_packaged(id, name, *gzip, format).map(Some);
            }
            (None, Location::Remote(source)) => {
                return Err(ImportError::unsupported(
                    format!("the disk is not in a local file: {source:?}"),
                    format!(
                        "copy or map it to this host, and add --disk {}=FILE",
                        quoted(id)
                    ),
                ));
            }
        };
        let mut open = OpenDisk::new(id, Layer::open(path)?, format, Some(&scope))?;
        if let Some(chain) = &disk.backing {
            open.check_chain(chain, replacement.is_some())?;
        }
        Ok(Some(open))
    }

    fn open_archive(path: PathBuf) -> Result<Self, ImportError> {
        let file = Layer::open(path)?;
        let members = archive::members(&file.file, &file.path, file.length)?;
        // The tar of macOS adds a `._NAME` with the extended attributes of each file.
        let is_descriptor = |name: &str| {
            name.to_ascii_lowercase().ends_with(".ovf") && !split(name).1.starts_with("._")
        };
        let descriptors: Vec<_> = members
            .iter()
            .filter(|(name, _)| is_descriptor(name))
            .collect();
        let [(name, span)] = descriptors[..] else {
            let text = format!(
                "the archive has {} .ovf files instead of one",
                descriptors.len()
            );
            return Err(ImportError::Invalid(text));
        };
        let bytes = read(span.reader(&file.file), &file.path)?;
        let vm = parse(&bytes)?;
        check_is_ovf(&vm, name)?;
        let (prefix, name) = split(name);
        let (prefix, name) = (prefix.to_owned(), name.to_owned());
        let mut package = Self {
            vm,
            directory: None,
            archive: Some(Archive {
                file,
                members,
                prefix,
            }),
            manifest: None,
        };
        package.verify_descriptor(&name, &bytes)?;
        Ok(package)
    }

    /// Reads the manifest of the descriptor `name`, if it has one.
    fn verify_descriptor(&mut self, name: &str, bytes: &[u8]) -> Result<(), ImportError> {
        let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
        let sibling = |extension: &str| {
            for extension in [extension.to_owned(), extension.to_uppercase()] {
                match self.member("", &format!("{stem}.{extension}")) {
                    Err(ImportError::Missing { .. }) => {}
                    found => return found.map(Some),
                }
            }
            Ok(None)
        };
        let (manifest, is_signed) = (sibling("mf")?, sibling("cert")?.is_some());
        if is_signed {
            self.vm
                .minor("signature", "the package's signature is not verified");
        }
        if let Some((layer, span)) = manifest {
            let manifest = read(span.reader(&layer.file), &layer.path)?;
            let manifest = Manifest::parse(&text::decode(&manifest)?)?;
            if !manifest.verify(name, bytes)? {
                self.vm.losses.push(unverified(name));
            }
            self.manifest = Some(manifest);
        }
        Ok(())
    }

    fn open_packaged(
        &self,
        id: &str,
        name: &str,
        gzip: bool,
        format: Option<DiskFormat>,
    ) -> Result<OpenDisk, ImportError> {
        let (layer, span) = self.member(id, name)?;
        let is_verified = match &self.manifest {
            Some(manifest) => manifest.verify(name, span.reader(&layer.file))?,
            None => true,
        };
        let mut disk = if gzip || self.archive.is_some() {
            OpenDisk::packed(id, layer, span, gzip, format)?
        } else {
            let (image, scope) = (
                layer.path.clone(),
                Scope::package(self.directory.as_deref()),
            );
            let mut disk = OpenDisk::new(id, layer, format, Some(&scope))?;
            self.verify_parts(&mut disk, &image)?;
            disk
        };
        disk.losses.extend((!is_verified).then(|| unverified(name)));
        Ok(disk)
    }

    /// Verifies the backing files and extents that `image` refers to.
    fn verify_parts(&self, disk: &mut OpenDisk, image: &Path) -> Result<(), ImportError> {
        let (Some(manifest), Some(directory)) = (&self.manifest, &self.directory) else {
            return Ok(());
        };
        let mut losses = Vec::new();
        let layers = std::iter::once(disk.image()).chain(disk.backing());
        for layer in layers.filter(|layer| layer.path != image) {
            let name = layer.path.strip_prefix(directory).unwrap_or(&layer.path);
            let name = name.to_string_lossy();
            if !manifest.verify(&name, Span::whole(u64::MAX).reader(&layer.file))? {
                losses.push(unverified(&name));
            }
        }
        disk.losses.extend(losses);
        Ok(())
    }

    /// A file of an OVF package.
    fn member(&self, id: &str, name: &str) -> Result<(Layer, Span), ImportError> {
        let missing = |fix: &str| ImportError::Missing {
            name: name.into(),
            fix: fix.into(),
        };
        let Some(archive) = &self.archive else {
            let directory = self.directory.as_deref();
            let directory =
                directory.ok_or_else(|| missing("give the OVF as a file, not a pipe"))?;
            let layer = Layer::open(Scope::package(Some(directory)).file(id, name, None)?)?;
            let span = Span::whole(layer.length);
            return Ok((layer, span));
        };
        let wanted = format!("{}{name}", archive.prefix);
        let found = archive.members.iter().find(|(name, _)| *name == wanted);
        let (_, span) = found.ok_or_else(|| missing("the OVA is incomplete; export it again"))?;
        let path = &archive.file.path;
        let file = archive
            .file
            .file
            .try_clone()
            .map_err(ImportError::read(path))?;
        Ok((Layer::new(file, path.join(wanted))?, *span))
    }
}

/// Reads one byte more than a text file may have.
fn read(from: impl Read, path: &Path) -> Result<Vec<u8>, ImportError> {
    let mut bytes = Vec::new();
    let read = from.take(text::MAX_BYTES + 1).read_to_end(&mut bytes);
    read.map(|_| bytes).map_err(ImportError::read(path))
}

fn parse(bytes: &[u8]) -> Result<Vm, ImportError> {
    if bytes.len() as u64 > text::MAX_BYTES {
        return Err(ImportError::UnknownFormat);
    }
    let text = text::decode(bytes)?;
    if !text.trim_start().starts_with('<') {
        return match proxmox::is_configuration(&text) {
            true => proxmox::parse(&text),
            false => Err(ImportError::UnknownFormat),
        };
    }
    let document = xml::parse(&text)?;
    let root = Element::root(&document);
    match &*root.name() {
        "domain" => libvirt::parse(root),
        "envelope" => ovf::parse(root),
        _ => Err(ImportError::UnknownFormat),
    }
}

/// The user takes the file `name` for a package, but any other format would get the laxer rules for its paths.
fn check_is_ovf(vm: &Vm, name: &str) -> Result<(), ImportError> {
    if vm.format == SourceFormat::Ovf {
        return Ok(());
    }
    let format = vm.format.name();
    let text = format!("{name:?} is not an OVF descriptor, but a {format} configuration");
    Err(ImportError::Invalid(text))
}

/// The directory of a member with its slash, and its file name.
fn split(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |slash| slash + 1))
}

fn unverified(name: &str) -> Loss {
    Loss::new(
        name,
        "not in the manifest, so its checksum is not verified",
        false,
    )
}
