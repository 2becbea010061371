//! The seed for FreeBSD's nuageinit, which reads a single cloud-config document or a script.
//!
//! It knows neither MIME nor `password`, so the login becomes an entry of `users`. The entry is inserted as one line, and
//! the rest is not reformatted, because FreeBSD 14 parses only a subset of YAML.

use super::user_data::{CLOUD_CONFIG, is_cloud_config};
use super::yaml::{self, Node, quoted};
use super::{Contents, Input};

pub(super) const USER: &str = "freebsd";

pub(super) fn write(input: &Input<'_>, contents: &mut Contents) {
    let text = input.text.trim_start();
    if !text.is_empty() && !is_cloud_config(text) {
        if !text.starts_with("#!") {
            contents.warn(
                "nuageinit will ignore the user data: it reads only #cloud-config and scripts",
            );
        }
        if input.has_login() {
            contents.warn("the SSH key and password are ignored: nuageinit accepts them only with #cloud-config user data");
        }
        return contents.add("user-data", input.data);
    }
    // nuageinit compares the header exactly.
    let lines: Vec<_> = [CLOUD_CONFIG]
        .into_iter()
        .chain(text.lines().skip(1))
        .collect();
    if input.has_login() {
        if let Some(config) = with_user(&lines, &entry(input)) {
            if omits_default_user(text) {
                contents.warn("the SSH key and password apply to the user freebsd, so that user is added to the `users` list, with sudo");
            }
            return contents.add("user-data", config);
        }
        contents.warn("the SSH key and password are ignored: for nuageinit, write the user data and its `users` list in YAML block style");
    }
    contents.warn("nuageinit gives its default user, freebsd, the well-known password \"freebsd\"");
    let end = if lines.len() == 1 { "\n{}\n" } else { "\n" };
    contents.add("user-data", lines.join("\n") + end);
}

fn omits_default_user(text: &str) -> bool {
    let config = Node::parse(text);
    let users = config
        .as_ref()
        .and_then(|config| config.get("users")?.list());
    users.is_some_and(|users| {
        !users
            .iter()
            .any(|user| matches!(user.name(), Some(USER | "default")))
    })
}

/// The default user, without its well-known password. `lock_passwd` is for FreeBSD images that run cloud-init instead.
fn entry(input: &Input<'_>) -> String {
    let keys: Vec<_> = input.keys.iter().map(|key| quoted(key)).collect();
    format!(
        "- {{name: \"{USER}\", groups: \"wheel\", sudo: \"ALL=(ALL) NOPASSWD:ALL\", passwd: {}, \
         ssh_authorized_keys: [{}], lock_passwd: false }}",
        quoted(input.password_hash.as_deref().unwrap_or("*")),
        keys.join(", ")
    )
}

/// Inserts `entry` into `users`. `None` if the layout of the document does not allow that.
fn with_user(lines: &[&str], entry: &str) -> Option<String> {
    let config = Node::parse(&lines.join("\n"));
    let users = config.as_ref().and_then(|config| config.get("users"));
    let (at, added) = match users {
        None => (lines.len(), format!("users:\n{entry}")),
        Some(users) => {
            let items = users.list()?;
            let first = items.first()?.line - 1;
            let (indent, _) = lines.get(first)?.split_once("- ")?;
            indent.trim().is_empty().then_some(())?;
            // The first entry for a name creates the account, and later ones only add keys.
            let mut names = items.iter().filter_map(Node::name);
            let at = match names.find(|name| [USER, "default"].contains(name)) == Some(USER) {
                true => {
                    let mut keys = config
                        .as_ref()?
                        .entries()
                        .iter()
                        .map(|[key, _]| key.line - 1);
                    keys.find(|line| *line > first).unwrap_or(lines.len())
                }
                false => first,
            };
            (at, format!("{indent}{entry}"))
        }
    };
    let (before, after) = lines.split_at_checked(at)?;
    let text = [before, &[&added], after].concat().join("\n") + "\n";
    yaml::check("user data", &text).is_ok().then_some(text)
}
