//! The Boot Loader Specification of the UAPI Group: files that describe an entry each, and unified kernel images. Both
//! are what systemd-boot starts; GRUB has the files too, by its command `blscfg`.

mod image;
pub(crate) mod version;

use std::cmp::Ordering;

use crate::BootFilesError;
use crate::kernel::{Choice, FilePath};
use crate::volumes::{Volume, Volumes};

/// More entries than that are not read.
const MOST_ENTRIES: usize = 256;

/// Longer entries are passed over: sorting would take too long.
const LONGEST_ENTRY: u64 = 8 << 10;
const LONGEST_PATTERN: usize = 255;

/// What a file in `loader/entries` says.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    /// The file's name without its end, and without the counter of tries.
    pub(crate) id: String,
    pub(crate) title: String,
    pub(crate) linux: String,
    pub(crate) initrds: Vec<String>,
    pub(crate) options: String,
    version: String,
    machine: String,
    sort_key: String,
    /// A unified kernel image instead of `linux`.
    image: String,
    /// No try is left: this entry failed each time.
    is_bad: bool,
}

/// The entries of a folder that are for this processor, in no order.
pub(crate) fn entries(volume: &Volume<'_>, folder: &str) -> Result<Vec<Entry>, BootFilesError> {
    let mut entries = Vec::new();
    for name in volume.files(folder)?.iter().take(MOST_ENTRIES) {
        let Some(stem) = name.strip_suffix(".conf") else {
            continue;
        };
        let path = format!("{folder}/{name}");
        let size = volume.size(&path)?;
        if size.is_some_and(|size| size <= LONGEST_ENTRY) {
            let text = volume.text(&path)?.unwrap_or_default();
            entries.extend(parse(stem, &text));
        }
    }
    Ok(entries)
}

fn parse(stem: &str, text: &str) -> Option<Entry> {
    let (id, is_bad) = split_counter(stem);
    let mut entry = Entry {
        id: id.to_owned(),
        is_bad,
        ..Entry::default()
    };
    for line in text.lines().map(str::trim) {
        let Some((key, value)) = line.split_once(char::is_whitespace) else {
            continue;
        };
        let value = value.trim();
        match key {
            "title" => value.clone_into(&mut entry.title),
            "version" => value.clone_into(&mut entry.version),
            "machine-id" => value.clone_into(&mut entry.machine),
            "sort-key" => value.clone_into(&mut entry.sort_key),
            "linux" => value.clone_into(&mut entry.linux),
            "efi" | "uki" => value.clone_into(&mut entry.image),
            // One file a line by the specification; Fedora adds a variable behind it.
            "initrd" => entry
                .initrds
                .extend(value.split_whitespace().map(str::to_owned)),
            "options" => {
                if !entry.options.is_empty() {
                    entry.options.push(' ');
                }
                entry.options.push_str(value);
            }
            "architecture" if !value.eq_ignore_ascii_case("x64") => return None,
            _ => {}
        }
    }
    if entry.title.is_empty() {
        let name = [&entry.version, &entry.id]
            .into_iter()
            .find(|name| !name.is_empty());
        entry.title = name.cloned().unwrap_or_default();
    }
    (!entry.linux.is_empty() || !entry.image.is_empty()).then_some(entry)
}

/// A name with a counter ends with `+LEFT` or `+LEFT-DONE`: the tries that are left.
fn split_counter(stem: &str) -> (&str, bool) {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match stem.rsplit_once('+') {
        Some((id, counter)) => match counter.split_once('-').unwrap_or((counter, "0")) {
            (left, done) if is_number(left) && is_number(done) => {
                (id, left.bytes().all(|digit| digit == b'0'))
            }
            _ => (stem, false),
        },
        None => (stem, false),
    }
}

/// The order of systemd-boot's menu, whose first entry is the default.
fn menu_order(one: &Entry, other: &Entry) -> Ordering {
    let by_key = match (one.sort_key.is_empty(), other.sort_key.is_empty()) {
        (false, false) => one
            .sort_key
            .cmp(&other.sort_key)
            .then_with(|| one.machine.cmp(&other.machine))
            .then_with(|| version::compare(&other.version, &one.version)),
        (one, other) => one.cmp(&other),
    };
    let by_tries = one.is_bad.cmp(&other.is_bad);
    by_tries
        .then(by_key)
        .then_with(|| version::compare(&other.id, &one.id))
}

/// Where systemd-boot is the disk's boot loader, it comes before what is left of another one.
pub(crate) fn choose_installed(volumes: &Volumes<'_>) -> Result<Option<Choice>, BootFilesError> {
    for volume in volumes.all.iter().filter(|volume| volume.is_fat()) {
        if volume.size("/EFI/systemd/systemd-bootx64.efi")?.is_some() {
            return choose(volumes);
        }
    }
    Ok(None)
}

/// The entry that systemd-boot would start, out of the EFI system partition and the boot partition together.
pub(crate) fn choose(volumes: &Volumes<'_>) -> Result<Option<Choice>, BootFilesError> {
    let mut menu = Vec::new();
    let mut default = String::new();
    for (index, volume) in volumes.all.iter().enumerate() {
        for folder in ["/loader/entries", "/boot/loader/entries"] {
            let found = entries(volume, folder)?;
            menu.extend(found.into_iter().map(|entry| (index, entry)));
        }
        let images = images(volume)?;
        menu.extend(images.into_iter().map(|entry| (index, entry)));
        let settings = volume.text("/loader/loader.conf")?.unwrap_or_default();
        for line in settings.lines().map(str::trim) {
            if let Some(("default", pattern)) = line.split_once(char::is_whitespace)
                && pattern.len() <= LONGEST_PATTERN
            {
                default = pattern.trim().to_lowercase();
            }
        }
    }
    menu.sort_by(|(_, one), (_, other)| menu_order(one, other));
    // A default that matches comes first; `sort_by_key` keeps the order of the others.
    menu.sort_by_key(|(_, entry)| {
        let id = entry.id.to_lowercase();
        let names = [format!("{id}.conf"), format!("{id}.efi"), id];
        !names.iter().any(|name| matches(&default, name))
    });
    for (volume, entry) in menu {
        if let Some(choice) = choice(volumes, volume, entry)? {
            return Ok(Some(choice));
        }
    }
    Ok(None)
}

fn choice(
    volumes: &Volumes<'_>,
    volume: usize,
    entry: Entry,
) -> Result<Option<Choice>, BootFilesError> {
    if entry.image.is_empty() {
        // Variables are GRUB's, and here there is none.
        let is_plain = |word: &&str| !word.starts_with('$');
        let initrds = entry.initrds.iter().filter(|path| is_plain(&path.as_str()));
        let options: Vec<_> = entry.options.split(' ').filter(is_plain).collect();
        return Ok(Some(Choice {
            is_systemd_boot: true,
            entry: entry.title,
            kernel: FilePath::whole(volume, &entry.linux),
            initrds: initrds.map(|path| FilePath::whole(volume, path)).collect(),
            cmdline: options.join(" "),
        }));
    }
    let Some(image) = image::open(&volumes.all[volume], &entry.image)? else {
        return Ok(None);
    };
    let part = |part| FilePath {
        part: Some(part),
        ..FilePath::whole(volume, &entry.image)
    };
    let initrds = [image.microcode, image.initrd].into_iter().flatten();
    Ok(image.linux.map(|linux| Choice {
        is_systemd_boot: true,
        kernel: part(linux),
        initrds: initrds.map(part).collect(),
        cmdline: match entry.options.is_empty() {
            true => image.cmdline,
            false => entry.options,
        },
        entry: entry.title,
    }))
}

/// Unified kernel images in `EFI/Linux`, as entries.
fn images(volume: &Volume<'_>) -> Result<Vec<Entry>, BootFilesError> {
    const FOLDER: &str = "/EFI/Linux";
    let mut entries = Vec::new();
    for name in volume.files(FOLDER)?.iter().take(MOST_ENTRIES) {
        let end = name.len().saturating_sub(4);
        let Some(stem) = name
            .get(..end)
            .filter(|_| name[end..].eq_ignore_ascii_case(".efi"))
        else {
            continue;
        };
        let path = format!("{FOLDER}/{name}");
        let Some(image) = image::open(volume, &path)? else {
            continue;
        };
        let value = |keys: &[&str]| {
            let values = keys.iter().filter_map(|key| {
                let mut lines = image.os_release.lines();
                let value = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
                Some(value.trim().trim_matches(['"', '\'']).to_owned())
            });
            values.into_iter().find(|value| !value.is_empty())
        };
        let (id, is_bad) = split_counter(stem);
        entries.push(Entry {
            id: id.to_owned(),
            title: value(&["PRETTY_NAME", "IMAGE_ID", "NAME", "ID"])
                .unwrap_or_else(|| id.to_owned()),
            version: value(&["IMAGE_VERSION", "VERSION", "VERSION_ID", "BUILD_ID"])
                .unwrap_or_default(),
            sort_key: value(&["IMAGE_ID", "ID"]).unwrap_or_default(),
            image: path,
            is_bad,
            ..Entry::default()
        });
    }
    Ok(entries)
}

/// Whether a name matches a pattern with `*` and `?`.
fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<_>, Vec<_>) = (pattern.chars().collect(), name.chars().collect());
    let (mut p, mut n) = (0, 0);
    // Where to go on if the text behind the last `*` does not fit.
    let mut star: Option<(usize, usize)> = None;
    while n < name.len() {
        match pattern.get(p) {
            Some('*') => {
                star = Some((p + 1, n));
                p += 1;
            }
            Some(character) if *character == '?' || *character == name[n] => {
                p += 1;
                n += 1;
            }
            _ => {
                let Some((behind, start)) = star else {
                    return false;
                };
                star = Some((behind, start + 1));
                (p, n) = (behind, start + 1);
            }
        }
    }
    pattern[p..].iter().all(|character| *character == '*')
}
