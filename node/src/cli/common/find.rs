//! Finds objects by the beginning of their id or name.
//!
//! A whole name or id always means what it means to the API, and is asked for first. Otherwise, the beginning of an id
//! counts everywhere, from six digits on. The beginning of a name counts only for a person at a terminal, and never where
//! something is stopped or deleted: a script that asks for `web` must not get `web-2` because `web` is gone.

use std::io::IsTerminal;

use godwit_proto::api::{Guest, Named, Page, Resource};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::error::usage;
use super::session::Session;

/// The fewest digits of an id that stand for it. Eight are shown first, up to the dash.
const LEAST_DIGITS: usize = 6;
/// Objects that an error names; the others are counted.
const MAX_TOLD: usize = 8;

/// What the object is found for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To show it, or to change it in a way that can be taken back.
    Use,
    /// To stop, empty or delete it.
    End,
}

impl Session {
    /// The name or id of the object that is meant by `typed`. What stands for nothing is returned as it is, for the API to
    /// refuse.
    ///
    /// # Errors
    /// Several objects begin like that.
    pub(crate) fn find<T: Resource>(
        &self,
        typed: &str,
        purpose: Purpose,
    ) -> Result<String, CodedError> {
        let by_name = purpose == Purpose::Use && is_person();
        if !by_name && !begins_id(typed) {
            return Ok(typed.into());
        }
        let show = self.client.show::<T>(typed).raw();
        // This node alone answers the first question at once. What it does not know may still be there.
        if show.clone().stale(true).wait().is_ok() {
            return Ok(typed.into());
        }
        match self.fetch(show) {
            Err(error) if error.code() == ErrorCode::NotFound => {}
            _ => return Ok(typed.into()),
        }
        let page: Page<Named> = self.fetch(self.client.list::<T>().parse_as())?;
        let project = match by_name && page.items.iter().any(|item| item.name.contains('/')) {
            true => self.current_project()?,
            false => project_name::DEFAULT.into(),
        };
        choose::<T>(&page.items, typed, by_name.then_some(project.as_str()))
    }

    /// Fetches the object that [`find`](Self::find) selects.
    pub(crate) fn lookup<T: Resource>(
        &self,
        typed: &str,
        purpose: Purpose,
    ) -> Result<T, CodedError> {
        self.get(&self.find::<T>(typed, purpose)?)
    }

    /// The same for an option that names an object, if it is given.
    pub(crate) fn find_given<T: Resource>(
        &self,
        typed: Option<&str>,
    ) -> Result<Option<String>, CodedError> {
        let found = typed.map(|typed| self.find::<T>(typed, Purpose::Use));
        found.transpose()
    }
}

/// Whether the command was typed by a person, who sees what it says.
fn is_person() -> bool {
    std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::io::stderr().is_terminal()
}

fn begins_id(typed: &str) -> bool {
    let is_of_id = |c: char| c.is_ascii_hexdigit() || c == '-';
    typed.len() >= LEAST_DIGITS && typed.chars().all(is_of_id)
}

/// The only object whose id begins with `typed`, or whose name does if `by_name` is the current project. Its name, unless
/// another has the same.
fn choose<T: Resource>(
    items: &[Named],
    typed: &str,
    by_name: Option<&str>,
) -> Result<String, CodedError> {
    let lower = typed.to_lowercase();
    let by_id = items
        .iter()
        .filter(|item| begins_id(typed) && item.id.starts_with(&lower));
    let mut found: Vec<_> = by_id.collect();
    if let Some(current) = by_name.filter(|_| found.is_empty() && !typed.is_empty()) {
        // A prefix never leads into another project.
        let (project, prefix) = typed.split_once('/').unwrap_or((current, typed));
        found = items
            .iter()
            .filter(|item| project_name::project(&item.name) == project)
            .filter(|item| project_name::local(&item.name).starts_with(prefix))
            .collect();
    }
    match found[..] {
        [] => Ok(typed.into()),
        [only] => {
            let namesakes = items.iter().filter(|item| item.name == only.name).count();
            Ok(if namesakes == 1 { &only.name } else { &only.id }.clone())
        }
        _ => {
            let named = found.iter().take(MAX_TOLD);
            let named = named.map(|item| format!("{} ({})", item.name, item.id));
            let mut text = format!(
                "{typed:?} is ambiguous; it matches {} {}s: {}",
                found.len(),
                if T::KIND == Guest::KIND {
                    T::NOUN
                } else {
                    T::KIND
                },
                named.collect::<Vec<_>>().join(", ")
            );
            if found.len() > MAX_TOLD {
                text += ", ...";
            }
            Err(usage(text, "use a longer prefix"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items() -> Vec<Named> {
        let item = |id: &str, name: &str| Named {
            id: format!("{id}-4455-6677-8899-aabbccddeeff"),
            name: name.into(),
        };
        vec![
            item("00112233", "web-1"),
            item("00112244", "web-2"),
            item("abcdef01", "db"),
            item("abcdef99", "db"),
            item("77777777", "00112-box"),
            item("88888888", "red/web-3"),
        ]
    }

    #[test]
    fn the_beginning_of_an_id_is_enough_if_it_is_the_only_one() {
        let found = |typed| choose::<Guest>(&items(), typed, None);
        for (typed, expected) in [
            // None begins like that.
            ("001122333", "001122333"),
            ("0011223", "web-1"),
            ("00112233-44", "web-1"),
            // Two have the name.
            ("ABCDEF0", "abcdef01-4455-6677-8899-aabbccddeeff"),
            // Five digits are too few.
            ("00112", "00112"),
        ] {
            assert_eq!(found(typed), Ok(expected.into()), "{typed}");
        }
        let error = found("001122").unwrap_err();
        assert_eq!(error.code(), ErrorCode::Usage);
        let text = error.to_string();
        assert!(
            text.contains("web-1 (0011") && text.contains("web-2 ("),
            "{text}"
        );
    }

    #[test]
    fn the_beginning_of_a_name_counts_only_for_people() {
        let found =
            |typed, by_name: bool| choose::<Guest>(&items(), typed, by_name.then_some("default"));
        assert_eq!(found("web-", false), Ok("web-".into()));
        assert!(found("web-", true).is_err());
        assert_eq!(found("web-2", true), Ok("web-2".into()));
        assert_eq!(found("0", true), Ok("00112-box".into()));
        assert_eq!(found("", true), Ok(String::new()));
    }

    #[test]
    fn the_beginning_of_a_name_stays_in_its_project() {
        for (project, typed, found) in [
            ("red", "we", "red/web-3"),
            ("default", "red/we", "red/web-3"),
            ("default", "re", "re"),
            ("default", "web-3", "web-3"),
        ] {
            assert_eq!(
                choose::<Guest>(&items(), typed, Some(project)),
                Ok(found.into())
            );
        }
    }
}
