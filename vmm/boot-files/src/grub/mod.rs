//! GRUB: its configuration as distributions write it, and the entry that it would start.

mod condition;
mod script;
mod shell;

use std::rc::Rc;

use crate::BootFilesError;
use crate::kernel::{Choice, FilePath};
use crate::volumes::Volumes;
use shell::{MenuEntry, Shell};

/// In the root's file system, and at the top of a separate one for `/boot`.
const PLACES: [&str; 4] = [
    "/boot/grub/grub.cfg",
    "/boot/grub2/grub.cfg",
    "/grub/grub.cfg",
    "/grub2/grub.cfg",
];
/// Submenus within each other.
const DEEPEST_MENU: usize = 8;

/// The entry that starts when nobody touches the menu.
pub(crate) fn choose(volumes: &Volumes<'_>) -> Result<Option<Choice>, BootFilesError> {
    let mut first_error = None;
    for (volume, path) in places(volumes)? {
        match run(volumes, &FilePath::whole(volume, &path)) {
            Ok(Some(choice)) => return Ok(Some(choice)),
            Ok(None) => {}
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    first_error.map_or(Ok(None), Err)
}

fn places(volumes: &Volumes<'_>) -> Result<Vec<(usize, String)>, BootFilesError> {
    let mut places = Vec::new();
    for (index, _) in volumes.all.iter().enumerate() {
        places.extend(PLACES.map(|place| (index, place.to_owned())));
    }
    // Some systems keep the whole configuration on the EFI system partition, in a folder with the distribution's name.
    for (index, volume) in volumes.all.iter().enumerate().filter(|(_, v)| v.is_fat()) {
        let folders = volume.files("/EFI")?;
        let files = folders.iter().map(|name| format!("/EFI/{name}/grub.cfg"));
        places.extend(files.map(|file| (index, file)));
    }
    Ok(places)
}

fn run(volumes: &Volumes<'_>, home: &FilePath) -> Result<Option<Choice>, BootFilesError> {
    let path = home.path.clone();
    let mut shell = Shell::new(volumes, home.clone());
    if !shell.source(home)? {
        return Ok(None);
    }
    let mut default = shell.variable("default").to_owned();
    // A script may load a kernel without any menu.
    let mut title = path.clone();
    for _ in 0..DEEPEST_MENU {
        if shell.menu.is_empty() {
            break;
        }
        let (first, rest) = split_path(&default);
        let menu = std::mem::take(&mut shell.menu);
        // GRUB begins with the first entry if there is none of that name.
        let chosen = position(&menu, &first).unwrap_or(0);
        start(&mut shell, &menu[chosen])?;
        menu[chosen].title.clone_into(&mut title);
        if menu[chosen].is_submenu && !shell.menu.is_empty() {
            default = rest;
            continue;
        }
        // The default may be a firmware's menu or another system: then the first Linux.
        for entry in menu.iter().filter(|entry| !entry.is_submenu) {
            if shell.linux.is_some() {
                break;
            }
            start(&mut shell, entry)?;
            entry.title.clone_into(&mut title);
        }
        break;
    }
    let Some((kernel, cmdline)) = shell.linux else {
        return Err(BootFilesError::NoEntry { path });
    };
    Ok(Some(Choice {
        is_systemd_boot: false,
        entry: title,
        kernel,
        initrds: shell.initrds,
        cmdline,
    }))
}

fn start(shell: &mut Shell<'_>, entry: &MenuEntry) -> Result<(), BootFilesError> {
    // Ubuntu's cloud images first try without an initial RAM disk, restart if that fails, and find this variable set.
    // The environment block is not written here, so the second way is the one that always leads somewhere.
    let value = "1".to_owned();
    shell.variables.insert("initrdfail".to_owned(), value);
    let body = Rc::clone(&entry.body);
    shell.deeper(&body)
}

/// An entry by its number, id or title.
fn position(menu: &[MenuEntry], name: &str) -> Option<usize> {
    if let Ok(number) = name.parse::<usize>() {
        return Some(number).filter(|number| *number < menu.len());
    }
    menu.iter()
        .position(|entry| entry.id == name || entry.title == name)
}

/// The first part of `submenu>entry`, and the rest. `>>` stands for the character itself.
fn split_path(path: &str) -> (String, String) {
    let mut first = String::new();
    let mut characters = path.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '>' && characters.next_if_eq(&'>').is_none() {
            break;
        }
        first.push(character);
    }
    (first, characters.collect())
}
