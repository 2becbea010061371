//! Groups of this machine's users.

use std::process::{Command, Stdio};
use std::str::FromStr;

/// The id of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Group(pub(crate) u32);

impl FromStr for Group {
    type Err = String;

    /// Parses a group's id, or its name, which `getent` finds in files and directory services.
    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(number) = text.parse() {
            return Ok(Self(number));
        }
        let asked = Command::new("getent")
            .args(["--", "group", text])
            .stdin(Stdio::null())
            .output()
            .map_err(|error| format!("cannot run getent: {error}; use the numeric group ID"))?;
        let line = String::from_utf8_lossy(&asked.stdout);
        let number = line
            .split(':')
            .nth(2)
            .and_then(|number| number.parse().ok());
        number
            .map(Self)
            .ok_or_else(|| format!("group not found; create it with `groupadd {text}`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_found_by_name_and_by_number() {
        assert_eq!("0".parse(), Ok(Group(0)));
        assert_eq!("root".parse(), Ok(Group(0)));
        for none in ["", "no-such-group-here", "--version", "-1"] {
            let error = none.parse::<Group>().unwrap_err();
            assert!(error.contains("group not found"), "{error}");
        }
    }
}
