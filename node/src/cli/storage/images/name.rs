//! The name of an image from the name of its file.

use godwit_proto::cluster::limits::MAX_NAME_BYTES;
use percent_encoding::percent_decode_str;

/// Ends of file names that say how a disk is written, not which one it is.
const ENDS: [&str; 20] = [
    ".qcow2", ".img", ".raw", ".vmdk", ".vhd", ".vhdx", ".vdi", ".iso", ".ova", ".tar", ".gz",
    ".tgz", ".xz", ".txz", ".bz2", ".zst", ".zip", ".qcow", ".disk", ".dd",
];
/// Words before the name of a distribution.
const PREFIXES: [&str; 2] = ["nocloud", "generic"];
/// The most characters of a version. What is longer is a date.
const MAX_VERSION: usize = 6;

/// The name for the image in the file or URL `path`: distribution and version if the file's name begins with them, as in
/// `debian-13-genericcloud-amd64.qcow2`, else what an image's name can keep of it. `None` if that is nothing.
pub(super) fn name_of(path: &str) -> Option<String> {
    let path = match path.split_once("://") {
        Some((_, rest)) => {
            percent_decode_str(rest.split(['?', '#']).next().unwrap_or(rest)).decode_utf8_lossy()
        }
        None => path.into(),
    };
    let mut stem = path.rsplit('/').next()?.to_lowercase();
    while let Some(end) = ENDS.iter().find(|end| stem.ends_with(*end)) {
        stem.truncate(stem.len() - end.len());
    }
    let words = stem.split(['-', '_']);
    let mut words = words.skip_while(|word| PREFIXES.contains(word));
    let first = words.next().unwrap_or_default();
    let is_version = |word: &&str| {
        word.len() <= MAX_VERSION
            && word.starts_with(|c: char| c.is_ascii_digit())
            && word.ends_with(|c: char| c.is_ascii_digit())
            && word.chars().all(|c| c.is_ascii_digit() || c == '.')
            && !word.contains("..")
    };
    let is_word = first.len() > 2 && first.chars().all(|c| c.is_ascii_lowercase());
    if let (true, Some(version)) = (is_word, words.find(is_version)) {
        return Some(format!("{first}-{version}"));
    }
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let parts = stem.split(|c| !allowed(c)).filter(|part| !part.is_empty());
    let mut name = parts.collect::<Vec<_>>().join("-");
    name.truncate(MAX_NAME_BYTES);
    let name = name.trim_end_matches('-');
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::state::check_image_name;

    use super::*;

    #[test]
    fn an_image_is_named_after_its_distribution_and_version() {
        for (path, name) in [
            ("/srv/debian-13-genericcloud-amd64.qcow2", "debian-13"),
            ("debian-12-generic-amd64-20240211-1654.raw", "debian-12"),
            ("ubuntu-24.04-server-cloudimg-amd64.img", "ubuntu-24.04"),
            ("Fedora-Cloud-Base-Generic-42-1.1.x86_64.qcow2", "fedora-42"),
            ("Rocky-9-GenericCloud.latest.x86_64.qcow2", "rocky-9"),
            (
                "nocloud_alpine-3.22.1-x86_64-bios-cloudinit-r0.qcow2",
                "alpine-3.22.1",
            ),
            ("FreeBSD-14.3-RELEASE-amd64.raw.xz", "freebsd-14.3"),
            (
                "https://cloud.example/a/debian-13-generic-amd64.tar.xz?x=1",
                "debian-13",
            ),
            // Names of another form stay as they are, as far as they can.
            (
                "noble-server-cloudimg-amd64.img",
                "noble-server-cloudimg-amd64",
            ),
            ("backup-20240211.raw", "backup-20240211"),
            ("My Disk (1).vmdk", "my-disk-1"),
            ("https://cloud.example/My%20Disk.vmdk", "my-disk"),
        ] {
            let found = name_of(path).unwrap();
            assert_eq!(found, name, "{path}");
            check_image_name(&found).unwrap();
        }
        assert_eq!(name_of("-"), None);
        assert_eq!(name_of(".qcow2"), None);
        let long = format!("{}-{}.img", "a".repeat(62), "b".repeat(62));
        check_image_name(&name_of(&long).unwrap()).unwrap();
    }
}
