//! extlinux and syslinux, as Alpine Linux uses them.

use crate::BootFilesError;
use crate::kernel::{Choice, FilePath};
use crate::volumes::Volumes;

const PLACES: [&str; 10] = [
    "/boot/extlinux.conf",
    "/boot/extlinux/extlinux.conf",
    "/extlinux.conf",
    "/extlinux/extlinux.conf",
    "/boot/syslinux/syslinux.cfg",
    "/syslinux/syslinux.cfg",
    "/syslinux.cfg",
    "/EFI/syslinux/syslinux.cfg",
    "/EFI/BOOT/syslinux.cfg",
    "/efi64/syslinux.cfg",
];
/// Files that a configuration includes, together.
const MOST_INCLUDES: usize = 16;

#[derive(Default)]
struct Label {
    name: String,
    title: String,
    kernel: String,
    initrd: String,
    append: Option<String>,
    is_default: bool,
}

/// The label that starts when nobody touches the menu.
pub(crate) fn choose(volumes: &Volumes<'_>) -> Result<Option<Choice>, BootFilesError> {
    let mut empty = None;
    for (index, volume) in volumes.all.iter().enumerate() {
        for place in PLACES {
            if volume.size(place)?.is_none() {
                continue;
            }
            match read(volumes, index, place)? {
                Some(choice) => return Ok(Some(choice)),
                None => drop(empty.get_or_insert(place)),
            }
        }
    }
    empty.map_or(Ok(None), |path| {
        let path = path.to_owned();
        Err(BootFilesError::NoEntry { path })
    })
}

fn read(
    volumes: &Volumes<'_>,
    index: usize,
    place: &str,
) -> Result<Option<Choice>, BootFilesError> {
    let folder = place.rsplit_once('/').map_or("", |(folder, _)| folder);
    // Paths are relative to the configuration's folder.
    let absolute = |path: &str| match path.starts_with('/') {
        true => path.to_owned(),
        false => format!("{folder}/{path}"),
    };
    let mut open = vec![place.to_owned()];
    let mut files = 0;
    let (mut default, mut append) = (String::new(), String::new());
    let mut labels: Vec<Label> = Vec::new();
    while let Some(file) = open.pop().filter(|_| files < MOST_INCLUDES) {
        files += 1;
        let text = volumes.all[index].text(&file)?.unwrap_or_default();
        for line in text.lines().map(str::trim) {
            let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
            let value = value.trim();
            let label = labels.last_mut();
            match (key.to_lowercase().as_str(), label) {
                ("default" | "ontimeout", _) => value.clone_into(&mut default),
                ("include", _) => open.push(absolute(value)),
                ("label", _) => labels.push(Label {
                    name: value.to_owned(),
                    ..Label::default()
                }),
                ("append", None) => value.clone_into(&mut append),
                ("append", Some(label)) => label.append = Some(value.to_owned()),
                ("kernel" | "linux", Some(label)) => value.clone_into(&mut label.kernel),
                ("initrd", Some(label)) => value.clone_into(&mut label.initrd),
                ("menu", Some(label)) => {
                    let (word, title) =
                        value.split_once(char::is_whitespace).unwrap_or((value, ""));
                    match word.to_lowercase().as_str() {
                        "default" => label.is_default = true,
                        // A caret stands before the letter that chooses the label.
                        "label" => label.title = title.trim().replace('^', ""),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }
    // Modules of syslinux, menus above all, are no kernels.
    labels.retain(|label| !label.kernel.is_empty() && !label.kernel.ends_with(".c32"));
    // `default` may name a menu instead of a label, and the menu has a default of its own.
    let named = labels.iter().position(|label| label.name == default);
    let marked = || labels.iter().position(|label| label.is_default);
    let chosen = named.or_else(marked).unwrap_or(0);
    let Some(label) = labels.into_iter().nth(chosen) else {
        return Ok(None);
    };
    let append = match label.append.as_deref() {
        // A lone hyphen takes back what is set for all.
        Some("-") => "",
        Some(own) => own,
        None => &append,
    };
    // `initrd=` among the arguments is for the boot loader too.
    let is_initrd = |word: &&str| word.starts_with("initrd=");
    let named = append.split_whitespace().find(is_initrd);
    let initrd = match label.initrd.as_str() {
        "" => named.map_or("", |word| &word["initrd=".len()..]),
        initrd => initrd,
    };
    let initrds = initrd.split(',').filter(|path| !path.is_empty());
    let words = append.split_whitespace().filter(|word| !is_initrd(word));
    Ok(Some(Choice {
        is_systemd_boot: false,
        entry: if label.title.is_empty() {
            label.name
        } else {
            label.title
        },
        kernel: FilePath::whole(index, &absolute(&label.kernel)),
        initrds: initrds
            .map(|path| FilePath::whole(index, &absolute(path)))
            .collect(),
        cmdline: words.collect::<Vec<_>>().join(" "),
    }))
}
