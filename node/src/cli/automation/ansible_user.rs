//! Finds the `-u` of the Ansible command that runs `godwit inventory`.
//!
//! Playbooks and scripts read `ansible_user`, so the inventory must set it. But that variable overrides `-u`, which Ansible
//! passes neither to an inventory script nor to a template.

use std::os::unix::process::parent_id;
use std::{fs, iter};

/// The inventory script may start this program through other scripts.
const MAX_ANCESTORS: usize = 6;
const PROGRAMS: [&str; 3] = ["ansible", "ansible-playbook", "ansible-console"];
/// Ansible's short options without a value, which may precede `u` in one word.
const FLAGS: [char; 8] = ['b', 'C', 'D', 'J', 'k', 'K', 'o', 'v'];

/// The user on the command line of the nearest Ansible process above this one.
pub(crate) fn chosen() -> Option<String> {
    for pid in iter::successors(Some(parent_id()), |pid| parent_of(*pid)).take(MAX_ANCESTORS) {
        let bytes = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let line = String::from_utf8_lossy(&bytes);
        let words: Vec<&str> = line.split('\0').collect();
        if let Some(arguments) = ansible_arguments(&words) {
            return user_in(arguments).map(String::from);
        }
    }
    None
}

fn parent_of(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

/// Ansible is a Python script, so it follows the interpreter and its options.
fn ansible_arguments<'a>(words: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let (interpreter, rest) = words.split_first()?;
    let at = rest.iter().position(|word| !word.starts_with('-'))?;
    let program = rest[at].rsplit('/').next()?;
    (interpreter.contains("python") && PROGRAMS.contains(&program)).then(|| &rest[at + 1..])
}

fn user_in<'a>(arguments: &[&'a str]) -> Option<&'a str> {
    let mut words = arguments.iter().copied().take_while(|word| *word != "--");
    let mut user = None;
    while let Some(word) = words.next() {
        let short = || {
            word.strip_prefix('-')?
                .trim_start_matches(FLAGS)
                .strip_prefix('u')
        };
        match word.strip_prefix("--user").or_else(short) {
            Some("") => user = words.next(),
            Some(attached) => user = Some(attached.trim_start_matches('=')),
            None => {}
        }
    }
    user.filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_option_of_ansible_counts() {
        for (line, expected) in [
            ("python3 /bin/ansible-playbook -u ann p.yml", Some("ann")),
            ("python3 -sP /bin/ansible all -bvu ann", Some("ann")),
            ("python3 -m ansible playbook -uann", Some("ann")),
            ("python3 ansible --user bob --user=ann", Some("ann")),
            ("python3 -u ansible all --become-user ann -muser", None),
            ("python3 ansible -- -u ann", None),
            ("python3 report.py -u ann", None),
            ("sudo -u ansible report -u ann", None),
        ] {
            let words: Vec<&str> = line.split(' ').collect();
            let found = ansible_arguments(&words).and_then(user_in);
            assert_eq!(found, expected, "{line}");
        }
    }
}
